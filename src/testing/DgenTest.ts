/**
 * The usual set-up of a test: `layer` provides an empty store, a tenant and strict mode, and `awaitIdle` waits until the
 * background work that the test has caused is finished. Both work under `TestClock` and under the live clock.
 *
 * On memory and SQLite, `TestClock.adjust` itself handles the work that becomes due, each at its due time. It does not
 * wait for your own I/O, for the notifications of other stores, or for more than two seconds of transactions. Use
 * `awaitIdle` in those cases.
 *
 * @since 0.1.0
 */
import * as Clock from "effect/Clock"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import type * as TestClock from "effect/testing/TestClock"
import type { Backend } from "../Backend.ts"
import type { BackendError } from "../BackendError.ts"
import { InvalidOption } from "../internal/base/diagnostics/invalidOption.ts"
import * as Options from "../internal/base/options/options.ts"
import { throwIfUnknownOption } from "../internal/base/options/unknownOptions.ts"
import { observeRandomDraws } from "../internal/base/wrappers/randomDraws.ts"
import { getIdleChecks, IDLE_ROUNDS, sleepLive } from "../internal/store/tenant/idleChecks.ts"
import { CurrentTenant, type TenantRuntime } from "../internal/store/tenant/service.ts"
import { StrictMode } from "../internal/store/transaction/guards/strictMode.ts"
import { observeWrites } from "../internal/store/transaction/time/storeWaits.ts"
import * as MemoryBackend from "../MemoryBackend.ts"
import * as Tenant from "../Tenant.ts"

// Some libraries keep `crypto.randomUUID` when they load. A test notices their ids in a workflow only if that is a wrapper.
observeRandomDraws()

/**
 * Options of `layer`.
 *
 * @since 0.1.0
 * @category models
 */
export interface LayerOptions<E = never, R = never> {
  /** The path of the tenant. Defaults to `["test"]`. */
  readonly tenant?: ReadonlyArray<string> | undefined
  /** Whether `StrictMode` is enabled. Defaults to `true`. */
  readonly strict?: boolean | undefined
  /** The store, such as `MemoryBackend.layerSimulation(...)`. Defaults to `MemoryBackend.layer`. */
  readonly backend?: Layer.Layer<Backend, E, R> | undefined
}

/**
 * Provides a tenant in an empty in-memory store, and enables `StrictMode`. Pass it to the layers under test with
 * `Layer.provideMerge`, so that the test itself can create clients and wait with `awaitIdle`.
 *
 * Fails with `BackendError` if the tenant's path is invalid, and with the errors of `backend`.
 *
 * **Example** (Running a transaction in a test)
 *
 * ```ts import.meta.vitest
 * import { Effect } from "effect"
 * import { Tenant, Transaction } from "effect-dgen"
 * import { DgenTest } from "effect-dgen/testing"
 *
 * await Effect.runPromise(Tenant.transact(Transaction.get(["key"])).pipe(Effect.provide(DgenTest.layer())))
 * // => undefined
 * ```
 *
 * @since 0.1.0
 * @category layers
 */
export const layer = <E = never, R = never>(
  options?: LayerOptions<E, R>
): Layer.Layer<Tenant.Tenant | Backend, BackendError | E, R> => {
  throwIfUnknownOption("DgenTest.layer", options, ["tenant", "strict", "backend"])
  return Tenant.layer(options?.tenant ?? ["test"]).pipe(
    Layer.provideMerge(options?.backend ?? Layer.fresh(MemoryBackend.layer) as Layer.Layer<Backend, E, R>),
    Layer.provideMerge(Layer.succeed(StrictMode, options?.strict !== false))
  )
}

/** Maximum number of lines of `busy` in the message of `NotIdle`. */
const MAX_MESSAGE_LINES = 20

/**
 * Work was still unfinished when the timeout of `awaitIdle` elapsed. `busy` has one line for each piece of work.
 *
 * @since 0.1.0
 * @category errors
 */
export class NotIdle extends Schema.TaggedError<NotIdle>("effect-dgen/testing/NotIdle")("NotIdle", {
  busy: Schema.Array(Schema.String),
  timeoutMillis: Schema.Finite
}) {
  override get message(): string {
    const lines = this.busy.slice(0, MAX_MESSAGE_LINES)
    if (lines.length < this.busy.length) lines.push(`and ${this.busy.length - lines.length} more`)
    return `work is still unfinished after ${this.timeoutMillis} ms:\n  ${lines.join("\n  ")}\n` +
      "If it sleeps on a TestClock, adjust the clock or set the option \"advance\". If it is slow, raise \"timeout\""
  }
}

/** Options of `awaitIdle`. */
interface AwaitIdleOptions {
  /**
   * Maximum time to wait. Under `TestClock`, this is real time. Defaults to 4 seconds, which is less than the default
   * timeout of a Vitest test.
   */
  readonly timeout?: Duration.Input | undefined
  /**
   * Maximum time by which a `TestClock` is advanced while work is unfinished. The clock moves from one sleeper to the
   * next, and stops when the work has ended. Other clocks ignore this option. Defaults to 0.
   */
  readonly advance?: Duration.Input | undefined
}

const RULES = {
  timeoutMillis: Options.optional(Options.finiteDuration(1), 4_000),
  advanceMillis: Options.optional(Options.finiteDuration(0), 0)
}

/** The delay between two rounds of checks doubles up to this time while nothing changes. */
const MAX_DELAY_MILLIS = 16

/** Runs all checks of a tenant. A check that cannot read the store counts as busy. */
const findWork = (tenant: TenantRuntime): Effect.Effect<ReadonlyArray<string>> =>
  Effect.map(
    Effect.forEach(
      getIdleChecks(tenant),
      ({ check }) => Effect.catch(check, (error) => Effect.succeed([`the store fails: ${error.message}`])),
      { concurrency: 16 }
    ),
    (lines) => [...new Set(lines.flat())]
  )

/** Returns a test of whether any layer of the tenant has written since this call. */
const observeTenant = (tenant: TenantRuntime): () => boolean => {
  const backends = new Set([tenant.backend, ...getIdleChecks(tenant).map((entry) => entry.tenant.backend)])
  const observers = Array.from(backends, observeWrites)
  return () => observers.some((hasWritten) => hasWritten())
}

/** Advances the clock to its next sleeper, unless that is due after `limitMillis`. Returns whether it did. */
const wakeNextSleeper = (clock: Partial<TestClock.TestClock>, limitMillis: number): Effect.Effect<boolean> => {
  const { sleeps, timestamp } = clock.stateUnsafe?.() ?? { sleeps: [], timestamp: 0 }
  const next = sleeps.find(([millis]) => millis > timestamp)?.[0] ?? Infinity
  return next > limitMillis ? Effect.succeed(false) : Effect.as(clock.setTime!(next), true)
}

/**
 * Waits until the servers, hosts, workers, schedules and projections that this process runs for the tenant have nothing
 * left to do at the current time:
 *
 * - queues are empty, locks are released and due timers have been handled;
 * - actions, due durable actions and due jobs have ended;
 * - projections have consumed all events, and indexes are backfilled.
 *
 * It does not wait for work that is due later, such as a timer or the next attempt of a job, nor for work that nothing
 * in this process runs, such as the jobs of a type that is paused or has no worker.
 *
 * Fails with `NotIdle`, which lists the unfinished work, when `timeout` has elapsed. Dies with `InvalidOption` if an
 * option is invalid.
 *
 * **Example** (Waiting for a job)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { Jobs, Tenant } from "effect-dgen"
 * import { DgenTest } from "effect-dgen/testing"
 *
 * const Emails = Jobs.make("emails", { data: Schema.String })
 * const sent: Array<string> = []
 * const Worker = Emails.layerWorker((job) => Effect.sync(() => { sent.push(job.data) }))
 *
 * const test = Effect.gen(function*() {
 *   yield* Tenant.transact(Emails.add("welcome", "ada@example.org"))
 *   yield* DgenTest.awaitIdle()
 *   return sent
 * })
 *
 * await Effect.runPromise(Effect.provide(test, Layer.provideMerge(Worker, DgenTest.layer())))
 * // => ["ada@example.org"]
 * ```
 *
 * @since 0.1.0
 * @category waiting
 */
export const awaitIdle: (options?: AwaitIdleOptions) => Effect.Effect<void, NotIdle, Tenant.Tenant> = Effect.fnUntraced(
  function*(options) {
    const parsed = Options.parseExact(RULES, options)
    if (Result.isFailure(parsed)) return yield* Effect.die(new InvalidOption(parsed.failure))
    const { advanceMillis, timeoutMillis } = parsed.success
    const tenant = yield* CurrentTenant
    const clock: Clock.Clock & Partial<TestClock.TestClock> = yield* Clock.Clock
    const limitMillis = clock.currentTimeMillisUnsafe() + advanceMillis
    let busy: ReadonlyArray<string> = ["the store has not responded"]
    const wait = Effect.gen(function*() {
      let idleRounds = 0
      let delayMillis = 1
      while (idleRounds < IDLE_ROUNDS) {
        const hasWritten = observeTenant(tenant)
        yield* sleepLive(clock, delayMillis)
        const work = yield* findWork(tenant)
        idleRounds = work.length === 0 && !hasWritten() ? idleRounds + 1 : 0
        busy = work.length > 0 ? work : ["transactions keep writing to the store"]
        let isStalled = work.length > 0 && !hasWritten()
        if (isStalled) {
          const hasWokenSleeper = yield* wakeNextSleeper(clock, limitMillis)
          isStalled = !hasWokenSleeper
        }
        delayMillis = isStalled ? Math.min(MAX_DELAY_MILLIS, 2 * delayMillis) : 1
      }
    })
    yield* Effect.raceFirst(
      wait,
      Effect.flatMap(sleepLive(clock, timeoutMillis), () => new NotIdle({ busy, timeoutMillis }))
    )
  }
)
