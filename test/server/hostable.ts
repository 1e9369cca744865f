/**
 * A replacement for `DgenServer` that lets the server suites run on both started and hosted servers.
 *
 * In a hosted project, `Service` makes every definition hosted, and its `start` runs a host and returns an inline
 * client. Tests of guarantees that only `start` gives are declared with `startedOnly`.
 */
import { type Cause, Context, Effect, Exit, Layer, Scope } from "effect"
import { DgenServer } from "effect-dgen"
import { inject } from "vitest"
import { startConsumer } from "./startConsumer.ts"

export * from "../../src/DgenServer.ts"

const Unhosted = Context.Reference("test/Unhosted", { defaultValue: () => false })

/**
 * Makes `start` run a consumer instead of a host. Use it if two processes must both run a server: placement gives the
 * server to only one of two hosts, and which one is random.
 */
export const withoutHost = <A, E, R>(start: Effect.Effect<A, E, R>) => Effect.provideService(start, Unhosted, true)

/**
 * A tenant layer hosts a definition only once, so a second consumer falls back to `start`. Every other failure of the
 * host's layer must fail the test, which would otherwise pass without a host.
 */
const isAlreadyHosted = (reason: Cause.Reason<unknown>): boolean =>
  reason._tag === "Fail" && reason.error instanceof DgenServer.InvalidOption && reason.error.option === "layerHost"

const hostedService = () => (name: string, definition: object) => {
  const Base = (DgenServer.Service as any)()(name, { ...definition, hosted: true })
  const { client } = Base
  const start = (behaviour: unknown, options: any) => startConsumer(Base, behaviour, options)
  Base.layer = (behaviour: unknown, options?: object) =>
    Layer.effect(Base, start(behaviour, { ...options, tuid: [name] }))
  Base.client = (address: object = { tuid: [name] }) => client(address)
  Base.start = (behaviour: unknown, options: any = {}) =>
    Effect.gen(function*() {
      const { consume, reset, tuid = [name], ...rest } = options
      if ((yield* Unhosted) || consume !== undefined && consume !== true || reset !== undefined && reset !== false) {
        return yield* start(behaviour, options)
      }
      // Write the initial state now. A host would write it only with the first message.
      yield* Effect.scoped(start(behaviour, { ...rest, tuid, consume: false }))
      const scope = yield* Scope.fork(yield* Scope.Scope)
      const layer = Base.layerHost(behaviour, { ...rest, lockTimeout: rest.lockTimeout ?? "1 hour" })
      const built = yield* Effect.exit(Layer.buildWithScope(Layer.fresh(layer), scope))
      if (Exit.isFailure(built) && built.cause.reasons.every(isAlreadyHosted)) return yield* start(behaviour, options)
      const inlineClient: any = yield* Effect.provideContext(Base.hosted({ tuid }), (yield* built) as any)
      return { ...inlineClient, stop: () => Scope.close(scope, Exit.void) }
    })
  return Base
}

/** The `Service` of the hosted projects. */
export const HostedService: typeof DgenServer.Service = hostedService as any

export const Service: typeof DgenServer.Service = inject("hosted") ? HostedService : DgenServer.Service
