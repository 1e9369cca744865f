// The HTTP client of the dashboard's browser application. Queries are polled while the tab is visible, so that views
// stay current. Mutations carry a custom header that an HTML form cannot send, which prevents CSRF.
import { useEffect, useState } from "preact/hooks"
import type { Responses } from "../api/types.ts"
import { credentials } from "./session.ts"

/** Request timeouts, in milliseconds. A bulk mutation needs many commits, so its timeout is longer. */
const TIMEOUT_MILLIS = 15_000
const MUTATION_TIMEOUT_MILLIS = 600_000

/** The default polling interval, and its upper limits after slow responses and after errors, in milliseconds. */
const POLL_MILLIS = 2_000
const MAX_SLOW_POLL_MILLIS = 10_000
const MAX_BACKOFF_MILLIS = 30_000

/** Ratio of the polling interval to the last response time, so that expensive queries are polled less often. */
const DELAY_FACTOR = 50

/** A failed request. `status` is 0 if there was no response. */
export class RequestFailed extends Error {
  readonly status: number
  constructor(status: number, message: string) {
    super(message)
    this.status = status
  }
}

const request = async <A>(path: string, init: RequestInit, timeout: number, signal?: AbortSignal): Promise<A> => {
  const signals = [AbortSignal.timeout(timeout), ...(signal === undefined ? [] : [signal])]
  let response: Response
  try {
    const headers = { ...init.headers as Record<string, string>, ...credentials() }
    // A framework can redirect in order to add a trailing slash.
    response = await fetch(new URL(`api/${path}`, import.meta.url), {
      ...init,
      headers,
      signal: AbortSignal.any(signals),
      mode: "same-origin"
    })
  } catch (cause) {
    if (signal?.aborted) throw cause
    throw new RequestFailed(0, "The dashboard server is not responding. Check that its process is still running.")
  }
  let body: unknown
  try {
    body = await response.json()
  } catch {
    body = undefined
  }
  if (response.redirected && body === undefined) {
    throw new RequestFailed(0, "The request was redirected to another page. Reload this page to sign in again.")
  }
  if (response.ok) return body as A
  const message = (body as { message?: unknown } | undefined)?.message
  throw new RequestFailed(
    response.status,
    typeof message === "string" ? message : `The server responded with status ${response.status}.`
  )
}

type Params = Readonly<Record<string, string | number | boolean | undefined>>

/** Builds the path of a query. Undefined and empty parameters are omitted. */
export const queryPath = (path: string, params: Params = {}): string => {
  const search = new URLSearchParams()
  for (const [name, value] of Object.entries(params)) {
    if (value !== undefined && value !== "") search.set(name, String(value))
  }
  const text = search.toString()
  return text === "" ? path : `${path}?${text}`
}

/** The event that makes every query on the page refresh after a mutation. */
const MUTATED = "mutated"

export const refreshQueries = (): void => {
  document.dispatchEvent(new Event(MUTATED))
}

/** Sends a mutation. */
export const mutate = (body: object): Promise<{ readonly message: string }> => {
  const headers = { "content-type": "application/json", "x-effect-dgen": "dashboard" }
  return request("mutate", { method: "POST", headers, body: JSON.stringify(body) }, MUTATION_TIMEOUT_MILLIS)
}

export interface Polled<A> {
  readonly data: A | undefined
  readonly failed: RequestFailed | undefined
}

/** Polls a path while the tab is visible, and returns the latest data and error. */
export const usePolled = <A>(path: string, everyMillis: number = POLL_MILLIS): Polled<A> => {
  const [result, setResult] = useState<{ path: string; data: A | undefined; failed: RequestFailed | undefined }>()
  useEffect(() => {
    let controller = new AbortController()
    let timer: ReturnType<typeof setTimeout> | undefined
    let pause = everyMillis
    const poll = async () => {
      clearTimeout(timer)
      controller.abort()
      controller = new AbortController()
      const { signal } = controller
      if (document.hidden) return
      const startedAt = performance.now()
      try {
        const data = await request<A>(path, {}, TIMEOUT_MILLIS, signal)
        if (signal.aborted) return
        const elapsed = performance.now() - startedAt
        pause = Math.max(everyMillis, Math.min(MAX_SLOW_POLL_MILLIS, elapsed * DELAY_FACTOR))
        setResult({ path, data, failed: undefined })
      } catch (cause) {
        if (signal.aborted) return
        pause = Math.min(MAX_BACKOFF_MILLIS, Math.max(pause, POLL_MILLIS) * 2)
        const failed = cause instanceof RequestFailed ? cause : new RequestFailed(0, String(cause))
        // Keep the previous data after a network or server error, but not after a client error such as 401 or 404.
        const keepsData = failed.status === 0 || failed.status >= 500
        setResult((last) => ({ path, data: keepsData && last?.path === path ? last.data : undefined, failed }))
      }
      timer = setTimeout(poll, pause)
    }
    document.addEventListener("visibilitychange", poll)
    document.addEventListener(MUTATED, poll)
    void poll()
    return () => {
      document.removeEventListener("visibilitychange", poll)
      document.removeEventListener(MUTATED, poll)
      clearTimeout(timer)
      controller.abort()
    }
  }, [path])
  const current = result?.path === path ? result : undefined
  return { data: current?.data, failed: current?.failed }
}

/** Polls a list or a query of `Admin`. The server rejects a parameter that the operation does not have. */
export const useOperation = <Name extends keyof Responses>(name: Name, params: Params = {}, everyMillis?: number) =>
  usePolled<Responses[Name]>(queryPath(name, params), everyMillis)

/** A row of a list. */
export type Row<Name extends keyof Responses> = Responses[Name] extends { items: ReadonlyArray<infer A> } ? A : never
