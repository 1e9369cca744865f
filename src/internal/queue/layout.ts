/** Where a queue lies: the part of a server's keys that its messages and dead letters use. */
import type * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import type { KeyRange } from "../../Tuple.ts"
import type { Attempt } from "../transaction/attempt.ts"

export interface QueueKeys {
  /** Items: `<versionstamp> <piece> <pieces>`. */
  readonly items: Uint8Array
  readonly allItems: KeyRange
  /** Counters of what was pushed and what was taken. */
  readonly push: Uint8Array
  readonly pop: Uint8Array
  /** Dead letters: `<versionstamp> <piece> <pieces>`, and the counter of them. */
  readonly dead: Uint8Array
  readonly deadCount: Uint8Array
  /** How many messages were taken off the queue and still belong to it, by snapshot; absent where there are none ever. */
  readonly countDetached?: (tx: Attempt) => Effect.Effect<number>
  /** Runs after something other than the queue's consumer has taken messages. */
  readonly afterConsume: (tx: Attempt) => Effect.Effect<void>
  /** Wakes who takes messages, with the commit of a push. */
  readonly notify: (tx: Attempt) => void
}

const TypeId = "~effect-dgen/DgenQueue"
const RedactId = "~effect-dgen/DgenQueue/redact"

/** A queue by where it lies in a tenant. */
export interface QueueRef {
  readonly [TypeId]: (tenantPrefix: Uint8Array) => QueueKeys
  /** The payload of a message as it may be shown: with what is redacted hidden. */
  readonly [RedactId]: RedactPayload
}

/** A payload as it may be shown. */
export type RedactPayload = (tag: string | undefined, payload: unknown) => unknown

/** A queue from where it lies. */
export const makeQueueRef = (keys: (tenantPrefix: Uint8Array) => QueueKeys, redact: RedactPayload): QueueRef => ({
  [TypeId]: keys,
  [RedactId]: redact
})

export const isQueueRef = (value: unknown): value is QueueRef => Predicate.hasProperty(value, TypeId)

export const queueKeys = (queue: QueueRef, tenantPrefix: Uint8Array): QueueKeys => queue[TypeId](tenantPrefix)

export const payloadRedactor = (queue: QueueRef): RedactPayload => queue[RedactId]
