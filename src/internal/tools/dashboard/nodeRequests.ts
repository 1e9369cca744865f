/**
 * Passes the requests of a Node HTTP server to a fetch-style handler, which is how the CLI's server and the Express
 * middleware reach the dashboard's routes.
 */
import * as Result from "effect/Result"
import type { IncomingMessage, ServerResponse } from "node:http"
import { pipeline } from "node:stream/promises"
import { consumedBody } from "./body.ts"

export type WebHandler = (request: Request) => Promise<Response>

const reject = (response: ServerResponse, status: number): void => {
  response.writeHead(status, { connection: "close" }).end()
}

/** Forwards a Node request to the router and writes the response. */
export const forward = (request: IncomingMessage, response: ServerResponse, host: string, handle: WebHandler): void => {
  const { method = "GET", url = "" } = request
  // Only requests to a proxy have an absolute URL as their target.
  if (!url.startsWith("/") || !URL.canParse(`http://${host}${url}`)) return reject(response, 400)
  const disconnect = new AbortController()
  response.once("close", () => disconnect.abort())
  // The routes read only as much of the body as they accept. The rest is discarded, so that the client can read the
  // response.
  response.once("finish", () => request.removeAllListeners("readable").resume())
  const readBody = () => consumedBody(request) ?? ReadableStream.from(request.iterator({ destroyOnReturn: false }))
  const webRequest = Result.try(() =>
    new Request(`http://${host}${url}`, {
      method,
      headers: toWebHeaders(request),
      body: method === "POST" ? readBody() : null,
      duplex: "half",
      signal: disconnect.signal
    })
  )
  // The Fetch API forbids some methods, such as TRACE.
  if (Result.isFailure(webRequest)) return reject(response, 400)
  handle(webRequest.success).then((webResponse) => writeResponse(webResponse, response)).catch(() => response.destroy())
}

const toWebHeaders = ({ rawHeaders }: IncomingMessage): Headers => {
  const headers = new Headers()
  for (let index = 0; index + 1 < rawHeaders.length; index += 2) {
    headers.append(rawHeaders[index]!, rawHeaders[index + 1]!)
  }
  return headers
}

const writeResponse = ({ body, headers, status }: Response, response: ServerResponse): Promise<void> => {
  response.statusCode = status
  response.setHeaders(headers)
  return pipeline(body ?? [], response)
}
