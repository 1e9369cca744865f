/**
 * What a tenant's layer keeps in the store for itself (slots, answers on their way to it), and how it goes when the layer
 * does: by itself when its scope closes, by any other layer of the tenant when its process died.
 *
 * Owner: the tenant's layer; the fiber that looks for the dead is interrupted when the layer's scope closes.
 *
 * 1. Whatever lies under a layer's prefix stands beside its sign of life, written in the same commit or an earlier one.
 * 2. The sign is renewed with what is written there, when it is older than `BEAT_MILLIS`. Only a layer whose sign is older
 *    than `DEAD_MILLIS` is swept, and that is longer than any call may wait, so nobody waits for what is swept (rule R9).
 * 3. Each new sign is followed by one look for the dead: a bounded transaction, which goes on where the last one ended.
 *    Nothing runs by a timer, and a layer that wrote nothing costs nothing.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Result from "effect/Result"
import type * as Scope from "effect/Scope"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import * as Ranges from "../encoding/tuple/ranges.ts"
import { logDebug } from "../telemetry/logging.ts"
import type { Attempt, Keyspace } from "../transaction/attempt.ts"
import { transact } from "../transaction/retryLoop.ts"
import { CurrentAttempt } from "../transaction/service.ts"
import { libraryPrefix, processPrefix } from "./layout.ts"
import { MAX_CALL_TIMEOUT_MILLIS, INSTANCE_BYTES } from "./limits.ts"

const HEARTBEAT_INTERVAL_MILLIS = 10 * 60_000

/** The longest call, and an hour for clocks that differ and for signs that are not quite new. */
const EXPIRY_MILLIS = MAX_CALL_TIMEOUT_MILLIS + 60 * 60_000

/** Layers that one pass looks at. */
const MAX_LAYERS_PER_SWEEP = 100

/** A store that does not answer must not hold up the end of a program. */
const DEREGISTRATION_TIMEOUT_MILLIS = 2_000

const encodeMillis = (millis: number): Uint8Array => {
  const bytes = new Uint8Array(8)
  new DataView(bytes.buffer).setFloat64(0, millis)
  return bytes
}

const decodeMillis = (bytes: Uint8Array): number =>
  bytes.length === 8 ? new DataView(bytes.buffer, bytes.byteOffset).getFloat64(0) : 0

/** Where a layer's sign of life lies. */
export const heartbeatKey = (tenant: Uint8Array, instance: Uint8Array): Uint8Array =>
  Tuple.pack(["heartbeat"], processPrefix(tenant, instance))

/** The layer that a key belongs to; `undefined` for a key that none has, or whose sign of life would not fit a key. */
const decodeInstance = (key: Uint8Array, offset: number): Uint8Array | undefined => {
  const [, instance] = Result.getOrElse(Tuple.unpackResult(key, offset), () => [])
  return instance instanceof Uint8Array && instance.length <= INSTANCE_BYTES ? instance : undefined
}

/** The presence of the layer that a transaction runs in. */
export const CurrentProcessHeartbeat = Context.Reference<ProcessHeartbeat | undefined>("effect-dgen/tenant/ProcessHeartbeat", {
  defaultValue: () => undefined
})

/** A layer's presence in its tenant. */
export class ProcessHeartbeat {
  readonly key: Uint8Array
  readonly #target: Keyspace & { readonly commitMarkers: undefined }
  readonly #prefix: Uint8Array
  readonly #fork: (effect: Effect.Effect<void>) => Fiber.Fiber<void>
  #writtenMillis = -Infinity
  #cursor: Uint8Array | undefined
  #sweepFiber: Fiber.Fiber<void> | undefined

  private constructor(
    target: Keyspace,
    instance: Uint8Array,
    fork: (effect: Effect.Effect<void>) => Fiber.Fiber<void>
  ) {
    this.#fork = fork
    // what it writes may be written twice: it needs no slot, and must leave none behind
    this.#target = { ...target, commitMarkers: undefined }
    this.#prefix = processPrefix(target.prefix, instance)
    this.key = heartbeatKey(target.prefix, instance)
  }

  static make(target: Keyspace, instance: Uint8Array): Effect.Effect<ProcessHeartbeat, never, Scope.Scope> {
    return Effect.contextWith((context) => {
      const heartbeat = new ProcessHeartbeat(target, instance, Effect.runForkWith(context))
      return Effect.as(Effect.addFinalizer(() => heartbeat.#deregister), heartbeat)
    })
  }

  /** Adds the sign of life to a transaction that writes under the layer's prefix, when there is none yet (1). */
  renewIfDue(tx: Attempt): void {
    const { timeMillis } = tx
    if (timeMillis - this.#writtenMillis < HEARTBEAT_INTERVAL_MILLIS) return
    tx.set(this.key, encodeMillis(timeMillis))
    tx.onCommit.push(() => this.onWritten(timeMillis))
  }

  /** The bytes of the sign of life, for who writes it without a transaction of ours; `marked` follows its commit. */
  encode(timeMillis: number): Uint8Array {
    return encodeMillis(timeMillis)
  }

  onWritten(timeMillis: number): void {
    this.#writtenMillis = timeMillis
    this.#startSweep()
  }

  /** Looks for the dead once (3); a look that fails is worth no more than a line: there will be another. */
  #startSweep(): void {
    if (this.#sweepFiber !== undefined && this.#sweepFiber.pollUnsafe() === undefined) return
    const sweep = transact(this.#target, Effect.flatMap(CurrentAttempt, (tx) => this.#sweep(tx)))
    this.#sweepFiber = this.#fork(
      Effect.catchCause(sweep, (cause) => logDebug("sweeping what dead processes left failed", cause))
    )
  }

  #sweep(tx: Attempt): Effect.Effect<void> {
    const { begin, end } = Tuple.range(["p"], libraryPrefix(tx.prefix))
    const from = this.#cursor ?? begin
    const step = (cursor: Uint8Array, remaining: number): Effect.Effect<Uint8Array | undefined> => {
      if (remaining === 0) return Effect.succeed(cursor)
      return Effect.flatMap(tx.getRange(cursor, end, { limit: 1, snapshot: true }), (rows) => {
        if (rows.length === 0) return Effect.undefined
        const { key } = rows[0]!
        const instance = decodeInstance(key, libraryPrefix(tx.prefix).length)
        // a key that no layer has must not end every look
        if (instance === undefined) return step(Bytes.next(key), remaining - 1)
        const prefix = processPrefix(tx.prefix, instance)
        return Effect.flatMap(this.#removeIfExpired(tx, instance), () => step(Ranges.endOf(prefix), remaining - 1))
      })
    }
    return Effect.map(step(from, MAX_LAYERS_PER_SWEEP), (next) => {
      tx.onCommit.push(() => {
        this.#cursor = next
      })
    })
  }

  /** Takes away what a dead layer left; one without a sign of life gets one, and time to show another. */
  #removeIfExpired(tx: Attempt, instance: Uint8Array): Effect.Effect<void> {
    const key = heartbeatKey(tx.prefix, instance)
    return Effect.map(tx.get(key), (heartbeat) => {
      if (heartbeat === undefined) return tx.set(key, encodeMillis(tx.timeMillis))
      if (tx.timeMillis - decodeMillis(heartbeat) <= EXPIRY_MILLIS) return
      const prefix = processPrefix(tx.prefix, instance)
      tx.clearRange(prefix, Ranges.endOf(prefix))
    })
  }

  get #deregister(): Effect.Effect<void> {
    return Effect.suspend(() => {
      if (this.#writtenMillis === -Infinity) return Effect.void
      const stopSweep = this.#sweepFiber === undefined ? Effect.void : Fiber.interrupt(this.#sweepFiber)
      const clear = transact(
        this.#target,
        Effect.map(CurrentAttempt, (tx) => tx.clearRange(this.#prefix, Ranges.endOf(this.#prefix)))
      )
      return Effect.ignore(Effect.timeoutOption(Effect.interruptible(Effect.andThen(stopSweep, clear)), DEREGISTRATION_TIMEOUT_MILLIS))
    })
  }
}
