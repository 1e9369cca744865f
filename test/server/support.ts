/** Shared helpers for the server suites: one tenant per test, additional tenant layers and raw store access. */
import { inject, it } from "@effect/vitest"
import { Cause, type Context, Effect, Exit, Fiber, Layer, Logger, Schedule, type Scope } from "effect"
import { Backend, BackendError, Tenant, Tuple } from "effect-dgen"
import { singleKeyRange } from "../../src/internal/base/encoding/singleKey.ts"
import * as Ranges from "../../src/internal/base/encoding/tuple/ranges.ts"
import { WaitGroup } from "../../src/internal/base/runtime/waitGroup.ts"
import { QueuedKeys } from "../../src/internal/server/storage/idempotency/queuedKeys.ts"
import { LongReplies, OpenRecords, Records } from "../../src/internal/server/storage/idempotency/records.ts"
import { ServerKeys, serversPrefix, WaitingMarkers } from "../../src/internal/server/storage/layout/layout.ts"
import type { AnyTable } from "../../src/internal/store/table/table.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { createsCommitMarker, interceptCommits } from "../support/commits.ts"
import { tracked } from "../support/idle.ts"
import { withSuiteTime } from "../support/suiteTime.ts"

/** The backend layer on which a suite runs. */
export type Store = Layer.Layer<Backend.Backend, BackendError.BackendError>

/** The services that are provided to every test. */
export type TestServices = Tenant.Tenant | Backend.Backend | Scope.Scope

/** Options that restart a crashed consumer without delay. */
export const fastRestart = { restart: Schedule.forever }

type Test<R> = (title: string, test: Effect.Effect<void, unknown, R>) => void

/** Declares a test. */
export interface Tests<R = TestServices> extends Test<R> {
  /** Declares a test that the quick tier leaves out. */
  readonly slow: Test<R>
  /** Declares a test that only the full tier runs. */
  readonly nightly: Test<R>
  /**
   * Declares a test that is skipped for hosted servers, for the given reason. If `when` is false, it is never skipped.
   */
  readonly startedOnly: (reason: string, when?: boolean) => Test<R>
}

/**
 * Returns a function that declares tests. Each test runs in its own tenant under `area`, by default in virtual time.
 */
export const makeTests = (backend: Store, area: string, withClock = withSuiteTime): Tests => {
  let tenantCount = 0
  const tagged = (tags: Array<string>): Test<TestServices> => (title, test) =>
    it.live(title, () =>
      test.pipe(
        Effect.scoped,
        Effect.provide(Tenant.layer([area, String(++tenantCount)]).pipe(Layer.provideMerge(tracked(backend)))),
        Effect.provide(Logger.layer([])),
        withClock
      ), { tags })
  return Object.assign(tagged([]), {
    slow: tagged(["slow"]),
    nightly: tagged(["nightly"]),
    startedOnly: (reason: string, when = true) =>
      when && inject("hosted") ? (title: string) => it.skip(`${title} (skipped: ${reason})`, () => {}) : tagged([])
  })
}

/**
 * Builds another layer for the test's tenant, which simulates another process. The layer is closed when the test ends.
 */
export const otherTenantLayer = Effect.gen(function*() {
  const { path } = yield* CurrentTenant
  return yield* Layer.build(Layer.fresh(Tenant.layer(path)))
})

/** Runs a read in a new tenant layer, whose cache is empty, so that the result comes from the stored rows. */
export const fromStore = <A, E, R>(read: Effect.Effect<A, E, R>) =>
  Effect.scoped(Effect.flatMap(otherTenantLayer, (other) => Effect.provideContext(read, other)))

/** Callbacks that intercept the reads and commits of a tenant layer, except the creation of commit markers. */
export interface BackendHooks {
  /** Runs before a commit that has writes. If the hook fails, the commit fails with the same error. */
  readonly before?: (request: Backend.CommitRequest) => Effect.Effect<void, BackendError.BackendError>
  /** Runs before a key is read. */
  readonly gets?: (key: Uint8Array) => void
  /** Runs before a range is read. */
  readonly reads?: (begin: Uint8Array) => void
  /** Returns what the read of a range waits for, if anything. */
  readonly delay?: (begin: Uint8Array) => Effect.Effect<unknown> | undefined
  /** Receives the result of each range read. */
  readonly rows?: (rows: ReadonlyArray<Backend.KeyValue>) => void
  /** Runs after a commit that has writes. If the hook fails, the commit is applied and reports that error. */
  readonly after?: (request: Backend.CommitRequest) => Effect.Effect<void, BackendError.BackendError>
  /** Runs after a commit that registers watches and has no writes. */
  readonly watched?: (watches: ReadonlyArray<Backend.WatchRequest>) => Effect.Effect<void>
  /** Whether the result of a key's read waits until the layer's commits are answered. On a network, it can overtake them. */
  readonly answersCommitsFirst?: boolean
}

/** Builds another tenant layer whose commits can be observed, blocked and failed through `hooks`. */
export const interceptedTenant = (hooks: BackendHooks) =>
  Effect.gen(function*() {
    const { path } = yield* CurrentTenant
    const backend = yield* Backend.Backend
    const unanswered = new WaitGroup()
    const intercepted = interceptCommits(backend, (request, commit) => {
      if (createsCommitMarker(request)) return commit
      const { mutations, watches } = request
      if (mutations.length === 0) {
        return watches.length === 0 ? commit : Effect.tap(commit, () => hooks.watched?.(watches) ?? Effect.void)
      }
      const before = hooks.before?.(request) ?? Effect.void
      return unanswered.track(Effect.tap(Effect.andThen(before, commit), () => hooks.after?.(request) ?? Effect.void))
    }, { includesReadOnly: true })
    const begin = Effect.map(intercepted.begin, (driver): Backend.DriverTransaction => ({
      ...driver,
      speculativeReads: undefined,
      get: (key) => {
        hooks.gets?.(key)
        return hooks.answersCommitsFirst ? Effect.tap(driver.get(key), unanswered.idle) : driver.get(key)
      },
      getRange: (begin, end, options) => {
        hooks.reads?.(begin)
        const [delay, rows] = [hooks.delay?.(begin), driver.getRange(begin, end, options)]
        const read = delay === undefined ? rows : Effect.andThen(delay, rows)
        return hooks.rows === undefined ? read : Effect.tap(read, (rows) => Effect.sync(() => hooks.rows!(rows)))
      }
    }))
    const layer = Layer.succeed(Backend.Backend, Backend.Backend.of({ ...backend, begin }))
    return yield* Layer.build(Layer.fresh(Tenant.layer(path)).pipe(Layer.provide(layer)))
  })

/** The error with which a backend rejects a conflicting commit. */
export const conflict = new BackendError.BackendError({
  reason: new BackendError.Conflict({ message: "injected by a test" })
})

/** Commits raw mutations directly to the backend, bypassing the library. */
export const overwrite = (mutations: ReadonlyArray<Backend.Mutation>) =>
  Effect.flatMap(Backend.Backend, (backend) =>
    Effect.acquireUseRelease(
      backend.begin,
      (driver) =>
        driver.commit({
          mutations,
          readConflicts: [],
          writeConflicts: mutations.map((mutation) =>
            mutation.op === "clearRange" ? mutation : singleKeyRange(mutation.key)
          ),
          watches: []
        }, () => {}),
      (driver) => Effect.sync(() => driver.close())
    ))

/** Runs an effect in the given tenant layer. */
export const inTenant = (context: Context.Context<Tenant.Tenant>) => <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.provideContext(effect, context)

/** Returns the keys of a server. The default `name` matches a definition's default tuid, `[name]`. */
export const serverKeys = (tuid: Tuple.Tuple, name = String(tuid[0])) =>
  Effect.map(CurrentTenant, (tenant) => new ServerKeys(tenant.prefix, tuid, { name, hosted: false }))

/** Reads the raw rows under a prefix. */
export const rowsUnder = (prefix: Uint8Array) =>
  Effect.flatMap(Backend.Backend, (backend) =>
    Effect.acquireUseRelease(
      backend.begin,
      (driver) => driver.getRange(prefix, Ranges.endOf(prefix), { limit: Infinity, reverse: false }),
      (driver) => Effect.sync(() => driver.close())
    ))

/**
 * Reads the rows stored under a tuid in any definition. Each row comes with the key elements that follow the address.
 */
const rowsForTuid = (tuid: Tuple.Tuple) =>
  Effect.gen(function*() {
    const prefix = serversPrefix((yield* CurrentTenant).prefix)
    return (yield* rowsUnder(prefix)).flatMap((row) => {
      const [, stored, ...elements] = Tuple.unpack(row.key, prefix.length)
      return Tuple.equalsBytes(Tuple.pack([stored!]), Tuple.pack([tuid])) ? [{ row, elements }] : []
    })
  })

/** Returns the keys stored under a tuid in any definition, as the tuples that follow the address. */
export const scan = (tuid: Tuple.Tuple) =>
  Effect.map(rowsForTuid(tuid), (rows): ReadonlyArray<Tuple.Tuple> => rows.map(({ elements }) => elements))

/** The tables of a server that hold its idempotency keys. */
export const IDEMPOTENCY_TABLES: ReadonlyArray<AnyTable> = [Records, LongReplies, OpenRecords, QueuedKeys]

/** Returns the waiting markers stored under a tuid. */
export const waitingCalls = (tuid: Tuple.Tuple) =>
  Effect.map(
    rowsForTuid(tuid),
    (rows) => rows.flatMap(({ elements, row }) => elements[0] === WaitingMarkers.name[0] ? [row] : [])
  )

/** Returns a predicate that matches single-key mutations under `prefix`. */
export const touches = (prefix: Uint8Array) => (mutation: Backend.Mutation) =>
  mutation.op !== "clearRange" && Buffer.from(mutation.key).subarray(0, prefix.length).equals(Buffer.from(prefix))

export { until } from "../support/until.ts"

/** Joins a fiber that is expected to fail, and returns its error. */
export const failureOf = <A, E>(fiber: Fiber.Fiber<A, E>): Effect.Effect<E> => Effect.flip(Fiber.join(fiber)) as any

/** Returns the squashed cause of a failed exit as a string, or `undefined` for a success. */
export const defectOf = (exit: Exit.Exit<unknown, unknown>): string | undefined =>
  Exit.isFailure(exit) ? String(Cause.squash(exit.cause)) : undefined

/** Creates a logger layer that records its lines, and a function that counts matching lines. */
export const captureLogs = () => {
  const lines: Array<string> = []
  const layer = Logger.layer([
    Logger.make(({ cause, logLevel, message }) =>
      void lines.push(`${logLevel} ${[message].flat().map(String).join(" ")} ${Cause.pretty(cause)}`)
    )
  ])
  return { lines, layer, count: (part: string) => lines.filter((line) => line.includes(part)).length }
}
