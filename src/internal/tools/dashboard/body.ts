/**
 * Reads the JSON body of a dashboard request. The body of a mutation names the operation to authorize, so it must be
 * read first. Only a small amount is read before authorization, so that a stranger cannot make the process buffer
 * megabytes.
 */
import * as Effect from "effect/Effect"
import type { HttpServerRequest } from "effect/http/HttpServerRequest"
import * as Predicate from "effect/Predicate"
import * as Stream from "effect/Stream"
import type { IncomingMessage } from "node:http"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { isBytes } from "../../base/platform/realms.ts"
import { RequestError } from "./api/authorization.ts"
import { badRequest, type Params } from "./api/endpoint.ts"

/**
 * Maximum number of bytes read before authorization. Any address fits; only the payload of a cast makes a body longer.
 */
const MAX_UNAUTHORIZED_BYTES = 64 * 1024

const MAX_BODY_BYTES = 8 * 1024 * 1024

/**
 * Returns what a body parser, such as `express.json()`, has left of a Node request whose stream it has read. The result is empty
 * if the parser has left nothing, and `undefined` if the stream is unread.
 */
export const consumedBody = (source: object): Uint8Array<ArrayBuffer> | undefined => {
  const { body, readableDidRead, readableEnded } = source as Partial<IncomingMessage> & { readonly body?: unknown }
  if (readableDidRead !== true && readableEnded !== true) return undefined
  if (isBytes(body)) return Buffer.from(body)
  return Buffer.from(typeof body === "string" ? body : tryOr(() => JSON.stringify(body), undefined) ?? "")
}

const EMPTY = new RequestError({
  status: 400,
  message: "The body is empty. If a middleware reads it first, mount the dashboard before that middleware."
})

/** `checkRequester` must succeed before more than `MAX_UNAUTHORIZED_BYTES` are read. */
export const readBody = Effect.fnUntraced(function*(
  request: HttpServerRequest,
  checkRequester: Effect.Effect<void, RequestError>
): Effect.fn.Return<unknown, RequestError> {
  if (!/^application\/json\b/i.test(request.headers["content-type"] ?? "")) {
    return yield* new RequestError({ status: 415, message: "The content type must be application/json." })
  }
  const invalid = () => new RequestError({ status: 400, message: "The body is not valid JSON." })
  if ((request.source as Partial<Request>).bodyUsed === true) return yield* EMPTY
  const consumed = consumedBody(request.source)
  const chunks: Array<Uint8Array> = []
  let bytes = 0
  yield* Stream.runForEach(
    consumed === undefined ? Stream.mapError(request.stream, invalid) : Stream.succeed(consumed),
    Effect.fnUntraced(function*(chunk) {
      const wasWithinLimit = bytes <= MAX_UNAUTHORIZED_BYTES
      bytes += chunk.length
      if (wasWithinLimit && bytes > MAX_UNAUTHORIZED_BYTES) yield* checkRequester
      if (bytes > MAX_BODY_BYTES) {
        return yield* new RequestError({ status: 413, message: `The body is longer than ${MAX_BODY_BYTES} bytes.` })
      }
      chunks.push(chunk)
    })
  )
  if (bytes === 0) return yield* EMPTY
  return yield* Effect.try({ try: (): unknown => JSON.parse(Buffer.concat(chunks).toString()), catch: invalid })
})

/** Reads the parameters of a query from the body. Its operation validates their values. */
export const readParams = (request: HttpServerRequest, checkRequester: Effect.Effect<void, RequestError>) =>
  Effect.filterOrFail(
    readBody(request, checkRequester),
    (body): body is Params => Predicate.isObject(body),
    () => badRequest("The body must be a JSON object.")
  )
