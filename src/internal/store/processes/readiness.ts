/**
 * Finds out that a backend layer keeps losing queries while its heartbeats (small writes of one row) succeed, as behind
 * a network that drops large packets. A query is lost if it times out or loses its connection, without an answer from
 * the store.
 *
 * Such a process looks alive, but cannot serve requests. This module marks it as _unready_: `Tenant.ping` fails, so
 * that a health check can take the traffic away from it.
 *
 * Owner: the tenant layers of the backend layer together. One fiber runs from a lost query until `QUIET_MILLIS` have
 * passed without another, so a healthy process does no work here.
 *
 * 1. A loss counts only if a heartbeat then commits within `HEARTBEAT_MILLIS`, and a slow or failed heartbeat restarts
 *    the count. An outage, a slow store or a busy CPU therefore makes no process unready.
 * 2. Losses between two heartbeats count as one, because one event can end all connections.
 * 3. An unready process gets no traffic. A probe with a large request and a large reply stands in for the traffic, so
 *    the process stays unready for as long as such queries are lost. The probe has only the driver's time limits.
 * 4. The heartbeat carries the verdict to the tools, because the commits of a tenant may be among the lost queries.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import { memoize } from "effect/Function"
import type * as Scope from "effect/Scope"
import type { Backend } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { backendError } from "../../backend/shared/errors.ts"
import { sanitizeText } from "../../base/diagnostics/sanitize.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { monotonicMillis } from "../../base/time/clock.ts"
import { Probe } from "../keys/processTables.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { isLostQuery } from "../transaction/failures/failures.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import { BackendHeartbeat, type HeartbeatUser, reservedTarget } from "./backendHeartbeat.ts"

/** The interval of the heartbeats after a loss, and the time within which a prompt one is committed. */
const HEARTBEAT_MILLIS = 1_000

/** The number of counted losses (invariants 1 and 2) at which the process becomes unready. */
const MAX_LOSSES = 3

/**
 * Time without a loss after which the process is ready again. It exceeds the time after which PostgreSQL's driver gives
 * up a read, so that stalled reads in a row add up.
 */
const QUIET_MILLIS = 10_000

const PROBE_INTERVAL_MILLIS = 5_000

/** The probe's value, and its keys together, are almost as large as a value can be. */
const PROBE_KEYS = 10
const PROBE_KEY_BYTES = 9_000

/** Ends with success when a large read request, a large commit and a large reply have arrived. */
const probe = Effect.fnUntraced(function*(target: TransactionTarget) {
  // All processes share the key, so that crashes leave at most one value behind.
  const key = Probe.in(target.prefix, [new Uint8Array(0)]).prefix
  const keys = Array.from({ length: PROBE_KEYS }, (_, n) => Bytes.concat(key, new Uint8Array(PROBE_KEY_BYTES).fill(n)))
  const run = <A>(body: (tx: Attempt) => Effect.Effect<A>) => runTransaction(target, body, { maxAttempts: 1 })
  // A stalled commit would hold up the heartbeats, so a read shows first that large requests arrive.
  yield* run((tx) => allReads(keys.map((long) => tx.get(long))))
  const write = run((tx) => Effect.sync(() => tx.set(key, new Uint8Array(PROBE_KEYS * PROBE_KEY_BYTES))))
  const take = run((tx) => Effect.tap(tx.get(key, "snapshot"), () => Effect.sync(() => tx.clear(key))))
  // Another process may have taken the value.
  yield* Effect.repeat(Effect.andThen(write, take), { until: (value) => value !== undefined, times: 3 })
})

const readinessOf = memoize((backend: Backend["Service"]) =>
  memoize((clock: Clock.Clock) => new Readiness(backend, clock))
)

export class Readiness {
  /** The error of `Tenant.ping`, while the process is unready. */
  error: BackendError | undefined
  readonly #backend: Backend["Service"]
  readonly #clock: Clock.Clock
  /** The contexts of the tenant layers. The oldest runs the fiber. */
  readonly #owners = new Set<{ readonly context: Context.Context<never> }>()
  #stopListening: (() => void) | undefined
  #fiber: Fiber.Fiber<void> | undefined
  /** The latest loss, with its monotonic time. */
  #loss: { readonly error: BackendError; readonly millis: number } | undefined

  constructor(backend: Backend["Service"], clock: Clock.Clock) {
    this.#backend = backend
    this.#clock = clock
  }

  /** Makes a tenant layer an owner until the scope closes. */
  static acquire(
    backend: Backend["Service"],
    context: Context.Context<never>
  ): Effect.Effect<Readiness, never, Scope.Scope> {
    const self = readinessOf(backend)(Context.get(context, Clock.Clock))
    const owner = { context }
    const add = Effect.sync(() => {
      if (self.#owners.size === 0) self.#stopListening = backend.onLostQuery?.((error) => self.#recordLoss(error))
      self.#owners.add(owner)
      return self
    })
    return Effect.acquireRelease(add, () => {
      self.#owners.delete(owner)
      if (self.#owners.size > 0) return Effect.void
      self.#stopListening?.()
      return self.#fiber === undefined ? Effect.void : Fiber.interrupt(self.#fiber)
    })
  }

  /** Records the error of an attempt, unless the driver reports its lost queries itself. */
  recordError(error: BackendError): void {
    if (this.#backend.onLostQuery === undefined && isLostQuery(error)) this.#recordLoss(error)
  }

  #recordLoss(error: BackendError): void {
    this.#loss = { error, millis: monotonicMillis(this.#clock) }
    const [owner] = this.#owners
    if (this.#fiber !== undefined || owner === undefined) return
    this.#fiber = runForkClean(owner.context)(Effect.scoped(this.#run(owner.context)))
    this.#fiber.addObserver(() => {
      this.#fiber = undefined
    })
  }

  #run(context: Context.Context<never>): Effect.Effect<void, never, Scope.Scope> {
    return Effect.gen({ self: this }, function*() {
      yield* Effect.sleep(HEARTBEAT_MILLIS)
      const heartbeat = BackendHeartbeat.of(this.#backend, context)
      const user: HeartbeatUser = { onNewId: () => {} }
      yield* Effect.acquireRelease(Effect.sync(() => heartbeat.attach(user, context)), () => {
        this.error = undefined
        heartbeat.unreadySinceMillis = undefined
        return heartbeat.detach(user)
      })
      yield* this.#watchLosses(heartbeat)
      if (this.error === undefined) return
      this.error = undefined
      heartbeat.unreadySinceMillis = undefined
      yield* logWarning("the process no longer loses queries, and is ready again")
      yield* Effect.ignore(heartbeat.writeNow)
    })
  }

  /** Sends heartbeats and probes until no query has been lost for `QUIET_MILLIS`. */
  #watchLosses(heartbeat: BackendHeartbeat): Effect.Effect<void> {
    return Effect.gen({ self: this }, function*() {
      const now = () => monotonicMillis(this.#clock)
      const target = { ...reservedTarget(this.#backend), readiness: this }
      let count = 0
      let countedLoss: unknown
      let probed: { readonly millis: number; readonly fiber: Fiber.Fiber<void> } | undefined
      // A lost probe adds one more loss, so `MAX_LOSSES` is reached with fewer waits for a query's timeout.
      const countFailure = ({ isMaybeCommitted, isRetryable }: BackendError) => {
        if (count > 0 && (isRetryable || isMaybeCommitted)) count++
      }
      for (;;) {
        const loss = this.#loss!
        const startMillis = now()
        const isProbing = probed !== undefined && probed.fiber.pollUnsafe() === undefined
        if (!isProbing && startMillis - loss.millis >= QUIET_MILLIS) return

        const isPrompt = (yield* Effect.isSuccess(heartbeat.writeNow)) && now() - startMillis < HEARTBEAT_MILLIS
        const isNew = loss !== countedLoss
        countedLoss = loss
        if (!isPrompt) count = 0
        else if (isNew && ++count >= MAX_LOSSES) yield* this.#becomeUnready(heartbeat, loss.error)

        const probedMillis = probed?.millis ?? -Infinity
        const isProbeDue = loss.millis >= probedMillis && startMillis - probedMillis >= PROBE_INTERVAL_MILLIS
        if (isPrompt && isProbeDue && !isProbing) {
          const run = Effect.match(probe(target), { onSuccess: () => {}, onFailure: countFailure })
          probed = { millis: now(), fiber: yield* Effect.forkChild(run) }
        }
        yield* Effect.sleep(HEARTBEAT_MILLIS)
      }
    })
  }

  #becomeUnready(heartbeat: BackendHeartbeat, cause: BackendError): Effect.Effect<void> {
    if (this.error !== undefined) return Effect.void
    const text = "the process is not ready, because its queries keep timing out or losing their connection while its " +
      "heartbeats succeed. Check the network between it and the store"
    this.error = backendError("Unavailable", `${text}. The last error was ${sanitizeText(cause.message)}`, { cause })
    heartbeat.unreadySinceMillis = this.#clock.currentTimeMillisUnsafe()
    return Effect.andThen(Effect.ignore(heartbeat.writeNow), logWarning(text, cause.message))
  }
}
