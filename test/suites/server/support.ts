/** What the suites of servers share: a tenant of its own for each test, other tenant layers, and looks into the store. */
import { inject, it } from "@effect/vitest"
import { Cause, type Context, Effect, Exit, Fiber, Layer, Logger, Schedule, type Scope } from "effect"
import { Backend, BackendError, Tenant, Tuple } from "effect-dgen"
import * as Bytes from "../../../src/internal/encoding/bytes.ts"
import * as Ranges from "../../../src/internal/encoding/tuple/ranges.ts"
import { ServerKeys, serversPrefix } from "../../../src/internal/server/storage/layout.ts"
import { CurrentTenant } from "../../../src/internal/tenant/service.ts"
import { tracked } from "../../support/idle.ts"
import { withSuiteTime } from "../time.ts"

/** A store that the suites run on. */
export type Store = Layer.Layer<Backend.Backend, BackendError.BackendError>

/** What every test has. */
export type TestServices = Tenant.Tenant | Backend.Backend | Scope.Scope

/** A consumer that comes back at once. */
export const fastRestart = { restart: Schedule.forever }

type Test<R> = (title: string, test: Effect.Effect<void, unknown, R>) => void

/** Declares a test. */
export interface Tests<R = TestServices> extends Test<R> {
  /** Declares a test of the full tier: `npm test` leaves it to `npm run test:all`. */
  readonly slow: Test<R>
  /** Declares a test that does not apply to hosted servers, for the given reason; with `when`, only if that is true. */
  readonly startedOnly: (reason: string, when?: boolean) => Test<R>
}

/** Makes tests, each in a tenant of its own under `area`, and by default in virtual time. */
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
    startedOnly: (_reason: string, when = true) => when && inject("hosted") ? () => {} : tagged([])
  })
}

/** Another tenant layer on the tenant of the test, as another process has one. It lives as long as the test. */
export const otherTenantLayer = Effect.gen(function*() {
  const { path } = yield* CurrentTenant
  return yield* Layer.build(Layer.fresh(Tenant.layer(path)))
})

/** What is done around the commits of a tenant layer. */
export interface BackendHooks {
  /** Before a commit that writes; a failure is the commit's. */
  readonly before?: (request: Backend.CommitRequest) => Effect.Effect<void, BackendError.BackendError>
  /** Before a read of a key. */
  readonly gets?: (key: Uint8Array) => void
  /** Before a read of a range. */
  readonly reads?: (begin: Uint8Array) => void
  /** After a commit that wrote. */
  readonly after?: (request: Backend.CommitRequest) => Effect.Effect<void>
  /** After a commit that wrote nothing and armed watches. */
  readonly watched?: (watches: ReadonlyArray<Backend.WatchRequest>) => Effect.Effect<void>
}

/** Another tenant layer, whose commits can be watched, held up and refused. */
export const interceptedTenant = (hooks: BackendHooks) =>
  Effect.gen(function*() {
    const { path } = yield* CurrentTenant
    const backend = yield* Backend.Backend
    const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
      readVersion: driver.readVersion,
      get: (key) => {
        hooks.gets?.(key)
        return driver.get(key)
      },
      getRange: (begin, end, options) => {
        hooks.reads?.(begin)
        return driver.getRange(begin, end, options)
      },
      commit: (request, onPreCommitted) =>
        request.mutations.length === 0
          ? Effect.tap(
            driver.commit(request, onPreCommitted),
            () => request.watches.length === 0 ? Effect.void : hooks.watched?.(request.watches) ?? Effect.void
          )
          : Effect.andThen(
            hooks.before?.(request) ?? Effect.void,
            Effect.tap(driver.commit(request, onPreCommitted), () => hooks.after?.(request) ?? Effect.void)
          ),
      close: () => driver.close()
    }))
    const layer = Layer.succeed(Backend.Backend, Backend.Backend.of({ ...backend, begin }))
    return yield* Layer.build(Layer.fresh(Tenant.layer(path)).pipe(Layer.provide(layer)))
  })

/** What a store says to a commit that conflicts. */
export const conflict = new BackendError.BackendError({
  reason: new BackendError.Conflict({ message: "refused by a test" })
})

/** Writes as the store's neighbour: past all that the library knows of its keys. */
export const overwrite = (mutations: ReadonlyArray<Backend.Mutation>) =>
  Effect.flatMap(Backend.Backend, (backend) =>
    Effect.acquireUseRelease(
      backend.begin,
      (driver) =>
        driver.commit({
          mutations,
          readConflicts: [],
          writeConflicts: mutations.map((mutation) =>
            mutation.op === "clearRange" ? mutation : Bytes.singleKeyRange(mutation.key)
          ),
          watches: []
        }, () => {}),
      (driver) => Effect.sync(() => driver.close())
    ))

/** Runs with what another tenant layer gives. */
export const inTenant = (context: Context.Context<Tenant.Tenant>) => <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.provideContext(effect, context)

/** The keys of a server. The default name fits a definition's default tuid, `[name]`. */
export const serverKeys = (tuid: Tuple.Tuple, name = String(tuid[0])) =>
  Effect.map(CurrentTenant, (tenant) => new ServerKeys(tenant.prefix, tuid, { name, hosted: false }))

/** The rows of the store under a prefix. */
export const rowsUnder = (prefix: Uint8Array) =>
  Effect.flatMap(Backend.Backend, (backend) =>
    Effect.acquireUseRelease(
      backend.begin,
      (driver) => driver.getRange(prefix, Ranges.endOf(prefix), { limit: Infinity, reverse: false }),
      (driver) => Effect.sync(() => driver.close())
    ))

/** The rows of the servers of all definitions that have a tuid, each with its key's elements after the address. */
const rowsForTuid = (tuid: Tuple.Tuple) =>
  Effect.gen(function*() {
    const prefix = serversPrefix((yield* CurrentTenant).prefix)
    return (yield* rowsUnder(prefix)).flatMap((row) => {
      const [, stored, ...elements] = Tuple.unpack(row.key, prefix.length)
      return Tuple.equalsBytes(Tuple.pack([stored!]), Tuple.pack([tuid])) ? [{ row, elements }] : []
    })
  })

/** Everything that is stored under a tuid, in any definition, as tuples after the address. */
export const scan = (tuid: Tuple.Tuple) =>
  Effect.map(rowsForTuid(tuid), (rows): ReadonlyArray<Tuple.Tuple> => rows.map(({ elements }) => elements))

/** The calls that the store has as waiting under a tuid. */
export const waitingCalls = (tuid: Tuple.Tuple) =>
  Effect.map(rowsForTuid(tuid), (rows) => rows.flatMap(({ elements, row }) => elements[0] === "wait" ? [row] : []))

/** Whether a commit takes messages off the queue of a server, or puts some there. */
export const touches = (prefix: Uint8Array) => (mutation: Backend.Mutation) =>
  mutation.op !== "clearRange" && Buffer.from(mutation.key).subarray(0, prefix.length).equals(Buffer.from(prefix))

export { until } from "../../support/until.ts"

/** The only failure of a fiber that was forked with an effect that fails. */
export const failureOf = <A, E>(fiber: Fiber.Fiber<A, E>): Effect.Effect<E> => Effect.flip(Fiber.join(fiber)) as any

/** The text of a defect, or `undefined` when the exit has none. */
export const defectOf = (exit: Exit.Exit<unknown, unknown>): string | undefined =>
  Exit.isFailure(exit) ? String(Cause.squash(exit.cause)) : undefined

/** A log that keeps its lines for tests. */
export const captureLogs = () => {
  const lines: Array<string> = []
  const layer = Logger.layer([
    Logger.make(({ cause, logLevel, message }) =>
      void lines.push(`${logLevel} ${[message].flat().map(String).join(" ")} ${Cause.pretty(cause)}`)
    )
  ])
  return { lines, layer, count: (part: string) => lines.filter((line) => line.includes(part)).length }
}
