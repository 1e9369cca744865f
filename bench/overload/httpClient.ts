/** HTTP clients that retry. They use `node:http`, because `fetch` would take more CPU time than the server. */
import { randomInt, randomUUID } from "node:crypto"
import { Agent, request } from "node:http"
import { text } from "node:stream/consumers"
import { setTimeout as sleep } from "node:timers/promises"
import type { Send } from "./load.ts"

interface ClientOptions {
  readonly servers: number
  readonly retries: number
  readonly abortMillis: number
}

const agent = new Agent({ keepAlive: true, maxFreeSockets: Infinity, timeout: 60_000 })

const post = (url: string, id: string, abortMillis: number) =>
  new Promise<{ readonly outcome: string; readonly retryAfter?: string | undefined }>((resolve) => {
    const signal = AbortSignal.timeout(abortMillis)
    const fail = () => resolve({ outcome: signal.aborted ? "aborted" : "disconnected" })
    const headers = { "content-type": "application/json", "idempotency-key": id }
    request(url, { method: "POST", agent, headers, signal }, (response) =>
      text(response).then((body) => {
        const outcome = response.statusCode! < 300 ? "answered" : JSON.parse(body)._tag
        resolve({ outcome, retryAfter: response.headers["retry-after"] })
      }).catch(fail)).on("error", fail).end(JSON.stringify({ id }))
  })

/** A retry has the same idempotency key, and waits for `Retry-After`, or else for a second. */
export const sendOverHttp = (urls: ReadonlyArray<string>, options: ClientOptions): Send => async () => {
  const [id, path] = [randomUUID(), `/add/${randomInt(options.servers)}`]
  for (let retries = 0;; retries++) {
    const { outcome, retryAfter = "1" } = await post(urls[randomInt(urls.length)] + path, id, options.abortMillis)
    if (outcome === "answered" || retries === options.retries) return outcome
    await sleep(1_000 * Number(retryAfter))
  }
}
