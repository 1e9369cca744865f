// The HTTP client of the dashboard's browser application. Queries are polled while the tab is visible, so that views
// stay current. Mutations carry a custom header that an HTML form cannot send, which prevents CSRF.
import { useEffect, useState } from "preact/hooks"
import type { ErrorBody } from "../api/errors.ts"
import type { MutationReply } from "../api/operations.ts"
import type { About, Json, Responses } from "../api/types.ts"
import type { Words } from "./adminText.tsx"
import { credentials } from "./session.ts"

/** How long the server may be silent, in milliseconds. It keeps sending the progress of a slow mutation. */
const TIMEOUT_MILLIS = 15_000
const MUTATION_TIMEOUT_MILLIS = 60_000

/** The default polling interval, and its upper limits after slow responses and after errors, in milliseconds. */
const POLL_MILLIS = 2_000
const MAX_SLOW_POLL_MILLIS = 10_000
const MAX_BACKOFF_MILLIS = 30_000

/** Ratio of the polling interval to the last response time, so that expensive queries are polled less often. */
const DELAY_FACTOR = 50

/** The ratio that holds beyond `MAX_SLOW_POLL_MILLIS`, because a search through many pages can take longer than that. */
const MIN_DELAY_FACTOR = 2

/** A failed request. `status` is 0 if there was no response. */
export class RequestFailed extends Error {
  readonly status: number
  /** The error that the dashboard has sent. If there is none, it may have run the request. */
  readonly answer: ErrorBody | undefined
  constructor(status: number, message: string, answer?: ErrorBody) {
    super(message)
    this.status = status
    this.answer = answer
  }
  /** The message, for `AdminText`. */
  get words(): Words {
    return this.answer?.refusal?.parts ?? this.message
  }
}

let shownTenant: Record<string, string> = {}

/** Names the tenant in every later request, which the server refuses if its address has come to serve another one. */
export const keepToTenant = ({ store, tenant }: About): void => {
  shownTenant = { "x-effect-dgen-tenant": encodeURIComponent(JSON.stringify([store, tenant])) }
}

/** Fetches the text of a response, and passes each complete line to `onLine` as it arrives. */
const fetchText = async (path: string, init: RequestInit, timeout: number, onLine?: (line: string) => void) => {
  const silence = new AbortController()
  let timer = setTimeout(() => silence.abort(), timeout)
  try {
    // A framework can redirect in order to add a trailing slash.
    const response = await fetch(new URL(`api/${path}`, import.meta.url), {
      ...init,
      headers: { ...init.headers as Record<string, string>, ...credentials(), ...shownTenant },
      signal: AbortSignal.any(init.signal ? [silence.signal, init.signal] : [silence.signal]),
      mode: "same-origin"
    })
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader()
    const lines = [""]
    for (let chunk; (chunk = (await reader?.read())?.value) !== undefined;) {
      clearTimeout(timer)
      timer = setTimeout(() => silence.abort(), timeout)
      const received = (lines.pop() + chunk).split("\n")
      for (const line of received.slice(0, -1)) onLine?.(line)
      lines.push(...received)
    }
    return { response, text: lines.join("\n") }
  } catch (cause) {
    if (init.signal?.aborted) throw cause
    throw new RequestFailed(0, "The dashboard server is not responding. Check that its process is still running.")
  } finally {
    clearTimeout(timer)
  }
}

const request = async <A>(...parameters: Parameters<typeof fetchText>): Promise<A> => {
  const { response, text } = await fetchText(...parameters)
  let body: { readonly message?: unknown; readonly progress?: unknown; readonly status?: number } | undefined
  try {
    body = JSON.parse(text)
  } catch {
    if (response.redirected) {
      throw new RequestFailed(0, "The request was redirected to another page. Reload this page to sign in again.")
    }
    if (response.ok) throw new RequestFailed(0, "The response of the dashboard server was cut off.")
  }
  // A slow mutation has begun its response before it knew the status.
  const status = body?.progress === undefined ? response.status : body.status!
  if (status === 200) return body as A
  if (typeof body?.message === "string") throw new RequestFailed(status, body.message, body as ErrorBody)
  throw new RequestFailed(status, `The server responded with status ${status}.`)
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

const post = (body: object) => ({
  method: "POST",
  headers: { "content-type": "application/json", "x-effect-dgen": "dashboard" },
  body: JSON.stringify(body)
})

/** Sends a mutation, and passes the progress of a slow one to `show`. `responses.ts` of the server has the format. */
export const mutate = (body: object, show?: (progress: string) => void, signal: AbortSignal | null = null) => {
  const init = { ...post(body), signal }
  return request<Json<MutationReply>>("mutate", init, MUTATION_TIMEOUT_MILLIS, (line) => {
    if (line.startsWith(",\"")) show?.(JSON.parse(line.slice(1)))
  })
}

/** Sends a query once. */
export const read = <A>(path: string, signal: AbortSignal): Promise<A> => request<A>(path, { signal }, TIMEOUT_MILLIS)

export interface Polled<A> {
  readonly data: A | undefined
  readonly failed: RequestFailed | undefined
  /** The number of rows that the search for the first `data` of a list has read without a match. */
  readonly examined?: number | undefined
}

/** The fields of a response that is a page of a list. */
interface ListPage {
  readonly items?: ReadonlyArray<unknown>
  readonly cursor?: string
  readonly scanned?: number
}

/** A page of a list with a filter can be empty although a later one has matches. This reads on until it has found one. */
const requestMatches = async <A>(
  path: string,
  init: RequestInit,
  onProgress: (examined: number) => void
): Promise<A> => {
  const [name, search] = path.split("?") as [string, string?]
  let page = await request<A & ListPage>(path, init, TIMEOUT_MILLIS)
  let examined = 0
  while (
    page.items?.length === 0 && page.cursor !== undefined && page.scanned !== undefined && init.body === undefined
  ) {
    onProgress(examined += page.scanned)
    const params = { ...Object.fromEntries(new URLSearchParams(search)), cursor: page.cursor }
    page = await request<A & ListPage>(queryPath(name, params), init, TIMEOUT_MILLIS)
  }
  return examined === 0 ? page : { ...page, scanned: examined + (page.scanned ?? 0) }
}

/** Polls a path while the tab is visible, and returns the latest data and error. Secret parameters go in `body`. */
export const usePolled = <A>(path: string | undefined, everyMillis: number = POLL_MILLIS, body?: Params): Polled<A> => {
  const query = JSON.stringify([path, body])
  const [result, setResult] = useState<Polled<A> & { readonly query: string }>()
  useEffect(() => {
    if (path === undefined) return
    let controller = new AbortController()
    let timer: ReturnType<typeof setTimeout> | undefined
    let delay = everyMillis
    const poll = async () => {
      clearTimeout(timer)
      controller.abort()
      controller = new AbortController()
      const { signal } = controller
      if (document.hidden) return
      const startedAt = performance.now()
      try {
        const data = await requestMatches<A>(
          path,
          { ...body && post(body), signal },
          (examined) =>
            setResult((last) =>
              last?.query === query && last.data !== undefined
                ? last
                : { query, data: undefined, failed: undefined, examined }
            )
        )
        if (signal.aborted) return
        const elapsed = performance.now() - startedAt
        delay = Math.max(
          everyMillis,
          elapsed * MIN_DELAY_FACTOR,
          Math.min(MAX_SLOW_POLL_MILLIS, elapsed * DELAY_FACTOR)
        )
        setResult({ query, data, failed: undefined })
      } catch (cause) {
        if (signal.aborted) return
        delay = Math.min(MAX_BACKOFF_MILLIS, Math.max(delay, POLL_MILLIS) * 2)
        const failed = cause instanceof RequestFailed ? cause : new RequestFailed(0, String(cause))
        // Keep the previous data after a network or server error, but not after a client error such as 401 or 404.
        const keepsData = failed.status === 0 || failed.status >= 500
        setResult((last) => ({ query, data: keepsData && last?.query === query ? last.data : undefined, failed }))
      }
      timer = setTimeout(poll, delay)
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
  }, [query])
  const current = result?.query === query ? result : undefined
  return { data: current?.data, failed: current?.failed, examined: current?.examined }
}

/** Polls a list or a query of `Admin`. The server rejects a parameter that the operation does not have. */
export const useOperation = <Name extends keyof Responses>(name: Name, params: Params = {}, everyMillis?: number) =>
  usePolled<Responses[Name]>(queryPath(name, params), everyMillis)

/** A row of a list. */
export type Row<Name extends keyof Responses> = Responses[Name] extends { items: ReadonlyArray<infer A> } ? A : never
