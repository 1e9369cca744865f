/** A minimal client of server-sent events, for tests that assert on the bytes that a browser receives. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { createServer } from "node:http"
import { Url } from "./support.ts"

/** After an aborted request, `fetch` opens a spare connection, for which a closing server would wait. */
export const createImpatientServer = () => {
  const server = createServer()
  const close = server.close.bind(server)
  server.close = (callback) => (close(callback).closeAllConnections(), server)
  return server
}

/** Sends a request that is aborted by `abort` or with the test. `next` reads one event or comment. */
export const get = Effect.fnUntraced(function*(path: string, user?: string, extraHeaders?: Record<string, string>) {
  const controller = new AbortController()
  const abort = Effect.sync(() => controller.abort())
  yield* Effect.addFinalizer(() => abort)
  const headers = { connection: "close", ...extraHeaders, ...user && { authorization: `Bearer token-of-${user}` } }
  const url = `${yield* Url}${path}`
  const response = yield* Effect.promise(() => fetch(url, { headers, signal: controller.signal }))
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader()
  let buffer = ""
  const next = Effect.promise(async () => {
    while (!buffer.includes("\n\n")) {
      const { value } = await reader?.read() ?? {}
      buffer += value ?? "\n\n"
    }
    const block = buffer.slice(0, buffer.indexOf("\n\n"))
    buffer = buffer.slice(block.length + 2)
    return block
  })
  if (response.headers.get("content-type") === "text/event-stream") assert.strictEqual(yield* next, ": open")
  return { status: response.status, headers: response.headers, next, abort }
})

export const read = (path: string, user?: string) =>
  Effect.flatMap(get(path, user), ({ next, status }) => Effect.map(next, (body) => `${status} ${body}`.trim()))
