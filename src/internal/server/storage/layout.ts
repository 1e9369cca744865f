/**
 * Where a server is stored in its tenant. Its address is the name of its definition and its tuid. The tuid is packed as one
 * nested tuple, so that no server's key range contains another's (rule R6).
 *
 * ```
 * <library> "s" <name> (<tuid>) "head"                         version of the state, and the lock, see kept/head.ts
 *                               "state" ...                    the state, see StateCodec
 *                               "item" <versionstamp> <i> <n>  queued messages
 *                               "push" / "pop"                 counters of messages pushed and taken
 *                               "wait" <millis> <caller> <id>  calls that wait for an answer
 *                               "lock" <token> <i>             the message of a lock, until it is handled or requeued
 *                               "dead" <versionstamp> <i> <n>  dead letters
 *                               "deads"                        the counter of them
 *                               "key" / "keyRest" / "keyEnd" / "keyOpen" / "keys"   keys of messages, see kept/keyed.ts
 *                               "timer" / "timerId" / "timers" / "wake"             timers, see timers/rows.ts
 * ```
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type * as Schema from "effect/Schema"
import * as Tuple from "../../../Tuple.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { maskOf } from "../../encoding/redaction.ts"
import { redact } from "../../encoding/redactionMask.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { makeQueueRef, type QueueRef, type QueueKeys } from "../../queue/layout.ts"
import { clearCountersIfEmpty } from "../../queue/queue.ts"
import { libraryPrefix } from "../../tenant/layout.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { signalKey } from "../../transaction/watch.ts"
import * as Header from "./header.ts"
import { decodeAlarm, moveAlarm } from "./alarmIndex.ts"
import { markReady, getIndexKeys, ServerRef } from "./readyIndex.ts"

/** What the keys of a server say of its definition. */
interface DefinitionInfo {
  readonly name: string
  readonly hosted: boolean
}

/** What identifies a server in its tenant. */
export interface Address {
  /** The name of its definition. */
  readonly name: string
  readonly tuid: Tuple.Tuple
}

/** The prefix of all servers of a tenant. */
export const serversPrefix = (tenantPrefix: Uint8Array): Uint8Array => Tuple.pack(["s"], libraryPrefix(tenantPrefix))

/** One step of a scan over servers. */
export interface ServerScanStep {
  readonly key: Uint8Array
  /** `undefined` if the key belongs to no server. */
  readonly address: Address | undefined
  /** Where the scan continues: after all rows of that server. */
  readonly next: Uint8Array
}

/** The first server in a range under `serversPrefix`, by snapshot. */
export const firstServer = (
  tx: Attempt,
  { begin, end }: Tuple.KeyRange
): Effect.Effect<ServerScanStep | undefined> =>
  Effect.map(tx.getRange(begin, end, { limit: 1, snapshot: true }), ([row]) => {
    if (row === undefined) return undefined
    const { key } = row
    const prefix = serversPrefix(tx.prefix)
    const [name, tuid] = Result.getOrElse(Tuple.unpackResult(key, prefix.length), (): Tuple.Tuple => [])
    return typeof name === "string" && Array.isArray(tuid) && tuid.length > 0
      ? { key, address: { name, tuid }, next: Ranges.endOf(Tuple.pack([name, tuid], prefix)) }
      : { key, address: undefined, next: Bytes.next(key) }
  })

/** A tuid for people to read; long ones are cut. */
export const formatTuid = (tuid: Tuple.Tuple): string => sanitizeText(formatElement(tuid), MAX_FORMATTED_TUID_CHARS)

const MAX_FORMATTED_TUID_CHARS = 500

const formatElement = (element: Tuple.Element): string => {
  if (typeof element === "string") return JSON.stringify(element)
  if (Array.isArray(element)) return `[${element.map(formatElement).join(",")}]`
  // one key with the number
  if (typeof element === "bigint") return `${element}`
  return element instanceof Uint8Array ? `0x${Buffer.from(element).toString("hex")}` : formatValue(element)
}

/** A server by its definition and where it lies. */
export interface AddressedServer {
  readonly definition: { readonly name: string }
  readonly keys: { readonly tuid: Tuple.Tuple; readonly tuidText?: string }
}

/** How errors name a server. */
export const serverIdentity = ({ definition, keys }: AddressedServer) => ({
  server: definition.name,
  tuid: keys.tuidText ?? formatTuid(keys.tuid)
})

/** Where the keys of a server's messages lie. */
interface IdempotencyKeyspace {
  readonly records: Uint8Array
  readonly chunks: Uint8Array
  readonly expiries: Uint8Array
  readonly open: Uint8Array
  readonly count: Uint8Array
}

const internedRange = (prefix: Uint8Array): Tuple.KeyRange => {
  const { begin, end } = Tuple.range([], prefix)
  return { begin: Bytes.lasting(begin), end: Bytes.lasting(end) }
}

/** The keys of one server, each made when it is first asked for: very many servers use few of them. */
export class ServerKeys implements QueueKeys {
  readonly tuid: Tuple.Tuple
  readonly prefix: Uint8Array
  #header: Uint8Array | undefined
  #state: Uint8Array | undefined
  #items: Uint8Array | undefined
  #allItems: Tuple.KeyRange | undefined
  #push: Uint8Array | undefined
  #pop: Uint8Array | undefined
  #waiting: Uint8Array | undefined
  #lock: Uint8Array | undefined
  #dead: Uint8Array | undefined
  #deadCount: Uint8Array | undefined
  #timers: Uint8Array | undefined
  #timerIds: Uint8Array | undefined
  #timerCount: Uint8Array | undefined
  #alarm: Uint8Array | undefined
  #idempotency: IdempotencyKeyspace | undefined
  readonly #tenantPrefix: Uint8Array
  readonly #definition: DefinitionInfo
  #ref: ServerRef | undefined
  #prefixString: string | undefined
  #tuidText: string | undefined

  /** Throws a `TupleError` when the tuid has an element that a key cannot hold. */
  constructor(tenantPrefix: Uint8Array, tuid: Tuple.Tuple, definition: DefinitionInfo) {
    this.#tenantPrefix = tenantPrefix
    this.tuid = tuid
    this.#definition = definition
    this.prefix = Tuple.pack(["s", definition.name, tuid], libraryPrefix(tenantPrefix))
  }

  /** Whether any message makes and wakes the server. */
  get isHosted(): boolean {
    return this.#definition.hosted
  }

  get header(): Uint8Array {
    return this.#header ??= Bytes.lasting(this.#subkey("header"))
  }

  get state(): Uint8Array {
    return this.#state ??= this.#subkey("state")
  }

  get items(): Uint8Array {
    return this.#items ??= this.#subkey("item")
  }

  get allItems(): Tuple.KeyRange {
    return this.#allItems ??= internedRange(this.items)
  }

  get push(): Uint8Array {
    return this.#push ??= Bytes.lasting(this.#subkey("push"))
  }

  get pop(): Uint8Array {
    return this.#pop ??= Bytes.lasting(this.#subkey("pop"))
  }

  get waiting(): Uint8Array {
    return this.#waiting ??= this.#subkey("wait")
  }

  get lock(): Uint8Array {
    return this.#lock ??= this.#subkey("lock")
  }

  get dead(): Uint8Array {
    return this.#dead ??= this.#subkey("dead")
  }

  get deadCount(): Uint8Array {
    return this.#deadCount ??= this.#subkey("deadCount")
  }

  get timers(): Uint8Array {
    return this.#timers ??= this.#subkey("timer")
  }

  get timerIds(): Uint8Array {
    return this.#timerIds ??= this.#subkey("timerId")
  }

  get timerCount(): Uint8Array {
    return this.#timerCount ??= this.#subkey("timerCount")
  }

  get alarm(): Uint8Array {
    return this.#alarm ??= this.#subkey("alarm")
  }

  /** Where the keys of messages lie; few servers have any. */
  get idempotency(): IdempotencyKeyspace {
    return this.#idempotency ??= {
      records: this.#subkey("idem"),
      chunks: this.#subkey("idemChunk"),
      expiries: this.#subkey("idemExpiry"),
      open: this.#subkey("idemOpen"),
      count: this.#subkey("idemCount")
    }
  }

  #subkey(name: string): Uint8Array {
    return Tuple.pack([name], this.prefix)
  }

  /** Where the server stands in the indexes of its definition. */
  get ref(): ServerRef {
    const { name } = this.#definition
    return this.#ref ??= new ServerRef(getIndexKeys(this.#tenantPrefix, name), name, this.tuid)
  }

  /** Wakes who runs the server: it has something to do. */
  notify(tx: Attempt): void {
    signalKey(tx.keyspace, tx, this.push)
    if (this.#definition.hosted) markReady(tx, this.ref)
  }

  /** A server without a state has no consumer that would use or delete the counters of its queue. */
  afterConsume(tx: Attempt): Effect.Effect<void> {
    return Effect.flatMap(
      tx.get(this.header),
      (header) => header === undefined ? clearCountersIfEmpty(tx, this) : Effect.void
    )
  }

  /** Where the server lies in its store, as a text. */
  get prefixString(): string {
    return this.#prefixString ??= Bytes.toText(this.prefix)
  }

  /** The tuid for people to read. */
  get tuidText(): string {
    return this.#tuidText ??= formatTuid(this.tuid)
  }

  /** Deletes the wake-up of the server, if it has one. */
  clearAlarm(tx: Attempt): Effect.Effect<void> {
    return Effect.map(tx.get(this.alarm), (bytes) => moveAlarm(tx, this, decodeAlarm(bytes), undefined))
  }

  waitingKey(millis: number, caller: Uint8Array, id: number): Uint8Array {
    return Bytes.lasting(Tuple.pack([millis, caller, id], this.waiting))
  }

  /** The messages that are under a lock. */
  countDetached(tx: Attempt): Effect.Effect<number> {
    return Effect.map(
      tx.get(this.header, true),
      (bytes) =>
        bytes === undefined ? 0 : Result.match(Header.decode(bytes), { onFailure: () => 0, onSuccess: Header.countLockedMessages })
    )
  }

  /** Where the message of a lock lies. */
  lockMessage(token: Uint8Array): Uint8Array {
    return Tuple.pack([token], this.lock)
  }
}

/** The longest packed tuid: it leaves room in a key for the names of a state's entries. */
const MAX_TUID_BYTES = 9_000

/** The same for a hosted server: it stands in keys of its definition, too. */
const MAX_HOSTED_TUID_BYTES = 2_000

/** What is wrong with a tuid, if it is none. */
export const validateTuid = (tuid: unknown, hosted = false): string | undefined => {
  if (!Array.isArray(tuid) || tuid.length === 0) {
    return "a tuid is an array of one or more tuple elements, such as [\"cart\", 7]"
  }
  const packed = Tuple.packResult(tuid)
  if (Result.isFailure(packed)) return packed.failure.message
  const bytes = packed.success.length
  const limit = hosted ? MAX_HOSTED_TUID_BYTES : MAX_TUID_BYTES
  return bytes > limit ? `it has ${bytes} bytes, and at most ${limit} fit` : undefined
}

/** What a definition says of the payloads of its messages. */
interface PayloadSchemas {
  readonly messages: ReadonlyMap<string, { readonly payload: Schema.Codec<any, any, never, never> | undefined }>
}

/** A stored payload with its secrets, and all that the definition does not describe, wrapped in `Redacted`. */
export const redactPayload = ({ messages }: PayloadSchemas, tag: string | undefined, payload: unknown): unknown =>
  redact(maskOf(messages.get(tag ?? "")?.payload), payload)

/** The queue of a server, wherever its tenant lies; throws where its tuid is none. */
export const serverQueueRef = (definition: DefinitionInfo & PayloadSchemas, tuid: Tuple.Tuple): QueueRef =>
  makeQueueRef((tenantPrefix) => {
    const problem = validateTuid(tuid, definition.hosted)
    if (problem !== undefined) throw new TypeError(`the tuid cannot be used: ${problem}`)
    return new ServerKeys(tenantPrefix, tuid, definition)
  }, (tag, payload) => redactPayload(definition, tag, payload))
