/**
 * Builds the objects through which an application uses a server whose handlers are in this process: the _handle_ that
 * starting a server returns, and the _hosted client_ of one of a host's servers.
 *
 * Both have the methods of an ordinary client (`api/client.ts`). They add those that bypass the queue, and so need the
 * handlers: `priorityCall`, `priorityCast` and `info`. A handle can also stop its server.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Record from "effect/Record"
import * as Stream from "effect/Stream"
import { formatValue } from "../../base/diagnostics/formatValue.ts"
import { guardOperation } from "../../store/transaction/guards/operationGuard.ts"
import { makeServerKeys } from "../core/client/client.ts"
import { awaitStop, onServerEnd, shutDown } from "../core/consumer/shutdown.ts"
import { makeOneWayMethod, type OwnerRoute, sendOnRoute } from "../core/direct/localSend.ts"
import type { ServerInstance } from "../core/instance/instance.ts"
import { ServerStopped } from "../definition/errors/errors.ts"
import type { CallMethod, Definition } from "../definition/model/model.ts"
import type * as Erased from "../definition/types/erased.ts"
import type { Host } from "../hosting/host.ts"
import { serverIdentity } from "../storage/layout/layout.ts"
import { withCallOptions, withoutOptions } from "./arguments.ts"
import { makeCallMethod } from "./call.ts"
import { makeClientMethods } from "./client.ts"
import { kill, remove } from "./kill.ts"
import type { HandleDispatcher } from "./route.ts"

/** Creates the handle of a server. */
export const makeHandle = (server: ServerInstance): Erased.WithRawCalls<Erased.Handle> => {
  // Tells the client's methods that the server runs here, so that a call can be handled without the queue.
  const dispatcher: HandleDispatcher = {
    role: "handle",
    definition: server.definition,
    owns: () => true,
    // A call must be queued if this handle does not consume the queue, or has a batch size (`consumeK`) above 1.
    mayRunInline: () => server.options.consume && server.options.consumeK === 1,
    // The route `guest`, for a server that runs in another process, cannot occur here.
    send: (_, route: OwnerRoute, call) => sendOnRoute(server, route, call),
    onStop: onServerEnd(server)
  }
  return {
    ...makeClientMethods(server, dispatcher),
    tuid: server.tuid,
    priorityCall: makeCallMethod(server, "priorityCall", dispatcher),
    priorityCast: makeOneWayMethod(server, "cast", "priorityCast"),
    info: makeOneWayMethod(server, "info", "info"),
    stop: (reason?: unknown) =>
      guardOperation("stop", shutDown(server, reason === undefined ? "stop was called" : formatValue(reason))),
    awaitStop: awaitStop(server),
    kill: Effect.suspend(() => Effect.andThen(kill(server), shutDown(server, "the server was killed")))
  }
}

/**
 * Implements a definition's `hosted`. For a message that bypasses the queue, `withPinned` keeps the server in the
 * host's memory until the message is handled. After the host's scope closes, such messages and all calls fail with
 * `ServerStopped`.
 */
export const makeHostedClient = Effect.fnUntraced(function*(host: Host, tuid: unknown) {
  const { definition, tenant } = host
  const keys = yield* makeServerKeys(definition, tenant, tuid)
  const target = { definition, tenant, keys }
  const client = makeClientMethods(target)
  const stopped = () =>
    tenant.recovery.finalError ?? new ServerStopped({ ...serverIdentity(target), reason: "the host's scope closed" })
  const unlessClosed = <A, E>(send: () => Effect.Effect<A, E>) =>
    Effect.suspend((): Effect.Effect<A, E | ReturnType<typeof stopped>> =>
      host.isClosed ? Effect.fail(stopped()) : send()
    )
  const withHandle = <A, E>(send: (handle: ReturnType<typeof makeHandle>) => Effect.Effect<A, E>) =>
    unlessClosed(() => host.activations.withPinned(keys.ref, (server) => send(makeHandle(server))))
  return {
    ...client,
    tuid,
    kill: remove(target),
    call: (...args: Parameters<CallMethod>) => unlessClosed(() => client.call(...args)),
    priorityCall: (...args: Parameters<CallMethod>) => withHandle((handle) => handle.priorityCall(...args)),
    priorityCast: (tag: "cast", payload?: unknown) => withHandle((handle) => handle.priorityCast(tag, payload)),
    info: (tag: "info", payload?: unknown) => withHandle((handle) => handle.info(tag, payload))
  } satisfies Erased.WithRawCalls<Erased.HostedClient>
})

/** Makes the calls of a handle or a hosted client take the public options, such as `timeout`, and rejects others. */
export const toPublicHandle = <A extends Erased.WithRawCalls<Erased.HostedClient>>(
  definition: Definition,
  handle: A
) => ({
  ...handle,
  call: withCallOptions(definition, "call", handle.call),
  priorityCall: withCallOptions(definition, "priorityCall", handle.priorityCall),
  priorityCast: (tag: "cast", payload?: unknown, options?: unknown) =>
    withoutOptions(definition, options, handle.priorityCast(tag, payload)),
  info: (tag: "info", payload?: unknown, options?: unknown) =>
    withoutOptions(definition, options, handle.info(tag, payload))
})

/**
 * Makes every operation and stream of a handle run `check` first. A definition's `layer` uses this to refuse a caller
 * that has another tenant.
 */
export const checkedBy = (check: Effect.Effect<void>, handle: Erased.Handle): Erased.Handle => {
  const checked = (member: unknown): unknown => {
    if (Effect.isEffect(member)) return Effect.andThen(check, member as Effect.Effect<unknown>)
    if (Stream.isStream(member)) return Stream.unwrap(Effect.as(check, member as Stream.Stream<unknown>))
    return Predicate.isFunction(member) ? (...args: ReadonlyArray<unknown>) => checked(member(...args)) : member
  }
  return Record.map(handle as unknown as Record<string, unknown>, checked) as unknown as Erased.Handle
}
