/**
 * Sends subscriptions as server-sent events and as streaming procedures. Nothing here pulls a batch before the transport has
 * written the previous one. Effect's encoder of server-sent events does, and it cannot send an id without data.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as HttpBody from "effect/http/HttpBody"
import * as HttpEffect from "effect/http/HttpEffect"
import { HttpServerRequest } from "effect/http/HttpServerRequest"
import * as HttpServerResponse from "effect/http/HttpServerResponse"
import * as Random from "effect/Random"
import * as Rpc from "effect/rpc/Rpc"
import * as Schema from "effect/Schema"
import * as Stream from "effect/Stream"
import { SSE_FAILURE_EVENT } from "../../../base/platform/effectInternals.ts"
import { cursorExpired, streamErrors } from "../definition/errors.ts"
import type { Exposure } from "../definition/options.ts"
import type { IncomingRequest } from "./forward.ts"
import { type Element, type Subscription, toElement } from "./subscriptions.ts"

/** Keeps compression and reverse proxies from holding elements back. A compressor also needs memory for each stream. */
export const STREAM_HEADERS = { "cache-control": "no-store, no-transform", "x-accel-buffering": "no" }

/** The range of the delay after which an `EventSource` reconnects, in milliseconds. */
const RECONNECT_MILLIS = [500, 3_000] as const

const EVENT_STREAM = "text/event-stream"

const Failure = Schema.Cause(Schema.Union([...streamErrors, cursorExpired]), Schema.Defect())

/**
 * Prepares the response of RPC over HTTP. Effect retains its first chunk until it ends, so the chunks are emptied as they
 * pass. A WebSocket is left out, because its response is never sent and the handlers would pile up.
 */
const prepareRpcResponse = Effect.contextWith((context: Context.Context<never>) =>
  Effect.sync(() => {
    if (Context.getOrUndefined(context, HttpServerRequest)?.method !== "POST") return
    HttpEffect.appendPreResponseHandlerUnsafe(context, (_, response) => {
      const { body } = response
      if (body._tag !== "Stream") return Effect.succeed(response)
      const emptying = Stream.mapArray(body.stream, (chunk) => (chunk as [Uint8Array]).splice(0) as [Uint8Array])
      const prepared = HttpServerResponse.setBody(response, HttpBody.stream(emptying, body.contentType))
      return Effect.succeed(HttpServerResponse.setHeaders(prepared, STREAM_HEADERS))
    })
  })
)

const toRpcElement = ({ cursor, json, value }: Element) => {
  const isViewValue = cursor === undefined
  if (isViewValue) return value
  return json === undefined ? { cursor } : { cursor, event: value }
}

/** Returns the result of an RPC handler. It does not hold one of the RPC server's `concurrency` permits. */
export const toRpcStream = (subscription: Subscription) =>
  Rpc.fork(Stream.map(Stream.scoped(Stream.fromPull(Effect.andThen(prepareRpcResponse, subscription))), toRpcElement))

/** A client ignores an event that has no `data` field, except that an `EventSource` remembers its id. */
const toServerSentEvent = ({ cursor, json }: Element, showsCursors: boolean): string => {
  const id = cursor === undefined ? "" : `id: ${cursor}\n`
  if (json !== undefined) return `${id}data: ${json}\n\n`
  return `${id}event: cursor\n${showsCursors ? "data:\n" : ""}\n`
}

/** Returns a pull that yields a comment whenever `pull` has been silent for `millis`. */
const withKeepAlive = <E>(pull: Effect.Effect<string, E>, millis: number) =>
  Effect.map(Effect.scope, (scope) => {
    let pending: Fiber.Fiber<string, E> | undefined
    return Effect.gen(function*() {
      pending ??= yield* Effect.forkIn(pull, scope, { startImmediately: true })
      const text = yield* Effect.timeoutOption(Fiber.join(pending), millis)
      if (text._tag === "None") return [Buffer.from(": keepalive\n\n")] as const
      pending = undefined
      return [Buffer.from(text.value)] as const
    })
  })

/**
 * Returns the response of an endpoint whose success schema is `serverSentEvents`. It begins with a comment, because Node.js
 * sends the headers with the first bytes of the body. Only a client that accepts server-sent events by name, as an
 * `EventSource` does, gets a reconnect delay, because Effect's client fails when it reads one.
 */
export const toServerSentEvents = Effect.fnUntraced(
  function*(subscription: Subscription, { limits }: Exposure, { cursors = false, headers }: IncomingRequest) {
    const pull = Effect.map(
      yield* subscription,
      (elements) => elements.map((element) => toServerSentEvent(element, cursors)).join("")
    )
    const retry = headers["accept"]?.includes(EVENT_STREAM)
      ? `retry: ${yield* Random.nextIntBetween(...RECONNECT_MILLIS)}\n`
      : ""
    const toFailureEvent = (error: unknown) =>
      Buffer.from(`event: ${SSE_FAILURE_EVENT}\ndata: ${toElement("the error", Failure, Cause.fail(error)).json}\n\n`)
    const body = Stream.fromPull(Effect.succeed(yield* withKeepAlive(pull, limits.keepAliveMillis))).pipe(
      Stream.catch((error) => Stream.make(toFailureEvent(error))),
      Stream.prepend([Buffer.from(`: open\n${retry}\n`)])
    )
    return HttpServerResponse.stream(body, { contentType: EVENT_STREAM, headers: STREAM_HEADERS })
  }
)
