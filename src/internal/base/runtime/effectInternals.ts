/**
 * Values that Effect does not export. `test/base/runtime/assumptions.test.ts` checks each of them, and every other
 * assumption that this folder makes about Effect. This module is safe to load in a browser.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import type * as Fiber from "effect/Fiber"
import * as Tracer from "effect/Tracer"

/** Effect's default clock. An application may wrap it, so a comparison with it may only select an optimization. */
export const systemClock = Context.get(Context.empty(), Clock.Clock)

/** Effect's default tracer, which exports nothing. */
export const defaultTracer = Context.get(Context.empty(), Tracer.Tracer)

/** The type id of classes created with `HttpApiMiddleware.Service`. */
export const HTTP_MIDDLEWARE_TYPE_ID = "~effect/http-api/HttpApiMiddleware"

/** The type of the server-sent event in which an `HttpApiClient` expects the cause of a stream's failure. */
export const SSE_FAILURE_EVENT = "effect/http-api/stream/failure"

/** `RpcClient.CurrentHeaders`, for programs that do not load the RPC client. `test/adapters/proxy/users.test.ts` checks it. */
export const RpcHeaders = Context.Reference<Readonly<Record<string, string>>>("effect/rpc/RpcClient/CurrentHeaders", {
  defaultValue: () => ({})
})

/** Returns the context key under which an RPC server looks up the handler of an RPC. */
export const rpcHandlerKey = (tag: string): string => `effect/rpc/Rpc/${tag}`

/** Returns the number of operations that a fiber has run since it last waited or yielded. */
export const opCountOf = (fiber: Fiber.Fiber<unknown, unknown>): number => fiber.currentOpCount
