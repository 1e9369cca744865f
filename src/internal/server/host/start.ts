/**
 * Hosts a definition in this process, and gives the clients that go past the queues of its servers.
 *
 * 1. There is one host a definition and tenant layer. It is known to those who give servers something to do from its
 *    beginning to its end.
 * 2. Such a client holds its server for each message, so that nothing of it is let go meanwhile. After the host's scope
 *    its messages fail with `ServerStopped`.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import type * as Tuple from "../../../Tuple.ts"
import { withFinalizer } from "../../runtime/withFinalizer.ts"
import { forkTenantScope } from "../../tenant/lifetime.ts"
import { CurrentLocalHosts } from "../../tenant/localHosts.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import * as Clients from "../client/client.ts"
import * as Handles from "../consumer/handle.ts"
import { register } from "../consumer/start.ts"
import { InvalidOption, ServerStopped } from "../definition/errors.ts"
import type { Behaviour, Client, SideEffectHandlers, HostOptions, Handle } from "../definition/model.ts"
import { remove } from "../lifecycle/kill.ts"
import { share } from "../outbox/worker.ts"
import { identityOf } from "../storage/layout.ts"
import { keepRecord } from "../storage/manifest.ts"
import { timersOf } from "../timers/client.ts"
import { Host } from "./host.ts"
import { repair } from "./reconciler.ts"

const refused = (server: string, option: string, problem: string): Effect.Effect<never, InvalidOption> =>
  Effect.fail(new InvalidOption({ server, option, problem }))

/** Hosts the servers of a definition until the scope closes. */
export const host = Effect.fnUntraced(function*(behaviour: Behaviour, effects: SideEffectHandlers, options: HostOptions) {
  const { definition } = behaviour
  const { name } = definition
  if (!definition.hosted) return yield* refused(name, "hosted", "must be true in the definition of servers with a host")
  const locks = [...definition.messages.values()].some((message) => message.locks)
  if (locks && options.lockTimeoutMillis === Infinity) {
    return yield* refused(
      name,
      "lockTimeout",
      "must be set: some messages lock, and a host that dies must lose its locks"
    )
  }
  const tenant = yield* CurrentTenant
  const hosts = Context.get(tenant.services, CurrentLocalHosts)!
  yield* register(behaviour, tenant)
  yield* transact(tenant, Effect.flatMap(CurrentAttempt, (tx) => keepRecord(tx, definition)))
  const context = yield* Effect.context<never>()
  const parent = yield* forkTenantScope(tenant)
  if (hosts.has(name)) {
    return yield* refused(
      name,
      "layerHost",
      "has been built for this tenant's layer already: one host a process is enough"
    )
  }
  const made = new Host({ tenant, behaviour, effects, options, context })
  hosts.set(name, made)
  yield* Scope.addFinalizer(parent, Effect.sync(() => hosts.delete(name)))
  yield* repair(tenant)
  // both end together: there is one grace period for the whole end
  yield* Effect.uninterruptibleMask((restore) =>
    Effect.flatMap(share(definition, effects.actions, options.shutdownGraceMillis), (leave) => {
      const end = Effect.all([made.close, leave], { concurrency: "unbounded", discard: true })
      // added last, it comes first: nothing is taken from the moment when the scope closes
      return Effect.ensuring(restore(Scope.provide(made.open, parent)), Scope.addFinalizer(parent, end))
    })
  )
  return made
})

/** What a client of a hosted server can do in the process that hosts it. */
type HostedClient = Client & Pick<Handle, "tuid" | "priorityCall" | "priorityCast" | "info"> & {
  readonly kill: Effect.Effect<void, BackendError>
}

/** A client that goes past the queue, for as long as the host is there (2). */
export const hosted = Effect.fnUntraced(function*(made: Host, tuid: Tuple.Tuple) {
  const { definition, tenant } = made
  const keys = yield* Clients.keysOf(definition, tenant, tuid)
  const client = Clients.client({ definition, tenant, keys })
  const stopped = () => new ServerStopped({ ...identityOf({ definition, keys }), reason: "the host's scope closed" })
  const past = <A extends ReadonlyArray<any>, B>(
    use: (running: Handle) => (...args: A) => Effect.Effect<B, any>
  ) =>
  (...args: A): Effect.Effect<B, any> =>
    withFinalizer((atEnd) => {
      if (made.isClosed) return Effect.fail(stopped())
      const { release, server } = made.hold(tuid)
      atEnd(() => void release())
      return use(Handles.make(server))(...args)
    })
  return {
    ...client,
    ...timersOf({ definition, tenant, keys }),
    tuid,
    kill: remove({ definition, tenant, keys }),
    call: past((running) => running.call),
    priorityCall: past((running) => running.priorityCall),
    priorityCast: past((running) => running.priorityCast),
    info: past((running) => running.info)
  } satisfies HostedClient
})
