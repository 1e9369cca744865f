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
import * as ServerHandle from "../consumer/handle.ts"
import { registerDefinition } from "../consumer/start.ts"
import { InvalidOption, ServerStopped } from "../definition/errors.ts"
import type { Behaviour, Client, SideEffectHandlers, HostOptions, Handle } from "../definition/model.ts"
import { remove } from "../lifecycle/kill.ts"
import { share } from "../outbox/worker.ts"
import { serverIdentity } from "../storage/layout.ts"
import { writeManifest } from "../storage/manifest.ts"
import { timersOf } from "../timers/client.ts"
import { Host } from "./host.ts"
import { startReconciler } from "./reconciler.ts"

const invalidOption = (server: string, option: string, problem: string): Effect.Effect<never, InvalidOption> =>
  Effect.fail(new InvalidOption({ server, option, problem }))

/** Hosts the servers of a definition until the scope closes. */
export const startHost = Effect.fnUntraced(function*(behaviour: Behaviour, effects: SideEffectHandlers, options: HostOptions) {
  const { definition } = behaviour
  const { name } = definition
  if (!definition.hosted) return yield* invalidOption(name, "hosted", "must be true in the definition of servers with a host")
  const hasLockingMessages = [...definition.messages.values()].some((message) => message.locks)
  if (hasLockingMessages && options.lockTimeoutMillis === Infinity) {
    return yield* invalidOption(
      name,
      "lockTimeout",
      "must be set: some messages lock, and a host that dies must lose its locks"
    )
  }
  const tenant = yield* CurrentTenant
  const hosts = Context.get(tenant.services, CurrentLocalHosts)!
  yield* registerDefinition(behaviour, tenant)
  yield* transact(tenant, Effect.flatMap(CurrentAttempt, (tx) => writeManifest(tx, definition)))
  const context = yield* Effect.context<never>()
  const parent = yield* forkTenantScope(tenant)
  if (hosts.has(name)) {
    return yield* invalidOption(
      name,
      "layerHost",
      "has been built for this tenant's layer already: one host a process is enough"
    )
  }
  const host = new Host({ tenant, behaviour, effects, options, context })
  hosts.set(name, host)
  yield* Scope.addFinalizer(parent, Effect.sync(() => hosts.delete(name)))
  yield* startReconciler(tenant)
  // both end together: there is one grace period for the whole end
  yield* Effect.uninterruptibleMask((restore) =>
    Effect.flatMap(share(definition, effects.actions, options.shutdownGraceMillis), (releaseWorker) => {
      const shutdown = Effect.all([host.close, releaseWorker], { concurrency: "unbounded", discard: true })
      // added last, it comes first: nothing is taken from the moment when the scope closes
      return Effect.ensuring(restore(Scope.provide(host.open, parent)), Scope.addFinalizer(parent, shutdown))
    })
  )
  return host
})

/** What a client of a hosted server can do in the process that hosts it. */
type HostedClient = Client & Pick<Handle, "tuid" | "priorityCall" | "priorityCast" | "info"> & {
  readonly kill: Effect.Effect<void, BackendError>
}

/** A client that goes past the queue, for as long as the host is there (2). */
export const makeHostedClient = Effect.fnUntraced(function*(host: Host, tuid: Tuple.Tuple) {
  const { definition, tenant } = host
  const keys = yield* Clients.makeServerKeys(definition, tenant, tuid)
  const client = Clients.makeQueuedClient({ definition, tenant, keys })
  const stopped = () => new ServerStopped({ ...serverIdentity({ definition, keys }), reason: "the host's scope closed" })
  const withPinnedServer = <A extends ReadonlyArray<any>, B>(
    use: (handle: Handle) => (...args: A) => Effect.Effect<B, any>
  ) =>
  (...args: A): Effect.Effect<B, any> =>
    withFinalizer((addFinalizer) => {
      if (host.isClosed) return Effect.fail(stopped())
      const { release, server } = host.pin(tuid)
      addFinalizer(() => void release())
      return use(ServerHandle.make(server))(...args)
    })
  return {
    ...client,
    ...timersOf({ definition, tenant, keys }),
    tuid,
    kill: remove({ definition, tenant, keys }),
    call: withPinnedServer((handle) => handle.call),
    priorityCall: withPinnedServer((handle) => handle.priorityCall),
    priorityCast: withPinnedServer((handle) => handle.priorityCast),
    info: withPinnedServer((handle) => handle.info)
  } satisfies HostedClient
})
