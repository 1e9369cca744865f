/** Helpers that send test requests with `fetch` or over a raw socket. */
import { Effect } from "effect"
import * as net from "node:net"
import { Url } from "./support.ts"

export interface TestResponse {
  readonly status: number
  readonly headers: Headers
  readonly text: string
  /** The parsed body, or `undefined` if it is not JSON. */
  readonly body: any
}

export interface RequestOptions extends Omit<RequestInit, "body" | "headers"> {
  readonly user?: string
  readonly key?: string
  readonly json?: unknown
  readonly body?: NonNullable<RequestInit["body"]>
  readonly headers?: Record<string, string>
}

const tryParseJson = (text: string): unknown => {
  try {
    return JSON.parse(text)
  } catch {
    return undefined
  }
}

/** Sends a request to the test server. The default method is POST and the default user is ada. */
export const post = (path: string, { headers, json, key, user = "ada", ...init }: RequestOptions = {}) =>
  Effect.flatMap(Url, (url) =>
    Effect.promise(async (signal): Promise<TestResponse> => {
      const response = await fetch(`${url}${path}`, {
        method: "POST",
        signal,
        ...init,
        headers: {
          ...(user === "" ? {} : { authorization: `Bearer token-of-${user}` }),
          ...(key === undefined ? {} : { "idempotency-key": key }),
          ...(json === undefined ? {} : { "content-type": "application/json" }),
          ...headers
        },
        ...(json === undefined ? {} : { body: JSON.stringify(json) })
      })
      const text = await response.text()
      return { status: response.status, headers: response.headers, text, body: tryParseJson(text) }
    }))

/** Writes to a socket and returns the response once its headers are complete or the socket closes. */
export const sendRaw = (...parts: ReadonlyArray<string>) =>
  Effect.flatMap(Url, (url) =>
    Effect.callback<string>((resume) => {
      const { hostname, port } = new URL(url)
      const socket = net.connect(Number(port), hostname, () => {
        for (const part of parts) socket.write(part, "latin1")
      })
      let read = ""
      socket.on("data", (chunk) => {
        read += chunk
        if (read.includes("\r\n\r\n")) resume(Effect.succeed(read))
      })
      socket.on("error", () => resume(Effect.succeed(read)))
      socket.on("close", () => resume(Effect.succeed(read)))
      return Effect.sync(() => socket.destroy())
    }).pipe(Effect.scoped))

/** Writes to a socket and destroys it without waiting for a response. */
export const writeAndDisconnect = (...parts: ReadonlyArray<string>) =>
  Effect.flatMap(Url, (url) =>
    Effect.callback<void>((resume) => {
      const { hostname, port } = new URL(url)
      const socket = net.connect(Number(port), hostname, () => socket.write(parts.join(""), () => socket.destroy()))
      socket.on("close", () => resume(Effect.void))
    }))
