/**
 * Sends random operations to child processes and records the history.
 *
 * All times come from one counter in this process. An operation begins before it is sent to a child and ends after the
 * child's response has arrived, so its recorded interval contains the real one.
 */
import { Deferred, Effect, Random } from "effect"
import { fork } from "node:child_process"
import { once } from "node:events"
import * as path from "node:path"
import type { Operation } from "./checker.ts"
import {
  FIRST_VERSIONED,
  type Request,
  type Response,
  type Role,
  type Route,
  SERVERS,
  STARTED_SERVERS,
  type Version
} from "./lists.ts"

/** How long a caller waits before it goes on to its next operation. A later response is still recorded. */
const CALLER_WAIT = "300 millis"
const MAX_DELAY_MILLIS = 20
const MAX_SENDS = 4

export interface Recorded extends Operation, Request {
  readonly sentBy: number
  readonly role: Role
  readonly version: Version
  readonly isResend: boolean
  reply: Operation["reply"]
  response?: Response
}

export const makeHistory = () => ({ clock: 0, replies: 0, operations: [] as Array<Recorded> })

export type History = ReturnType<typeof makeHistory>

export type Child = Effect.Success<ReturnType<typeof startChild>>

/** Starts a child process and waits until it is ready. It is killed when the scope closes. */
export const startChild = Effect.fnUntraced(
  function*(history: History, store: string, root: string, role: Role, version: Version) {
    const child = fork(path.join(import.meta.dirname, "child.ts"), [store, root, role, `${version}`])
    const exited = once(child, "exit")
    const signal = (name: NodeJS.Signals) => Effect.sync(() => child.kill(name))
    const kill = Effect.andThen(signal("SIGKILL"), Effect.promise(() => exited))
    yield* Effect.addFinalizer(() => kill)
    const [message] = yield* Effect.promise(() => Promise.race([once(child, "message"), exited]))
    if (message !== "ready") return yield* Effect.die(new Error(`A child process failed to start (${message})`))
    const pending = new Map<number, readonly [Recorded, Deferred.Deferred<void>]>()
    child.on("message", (response: Response) => {
      const [operation, responded] = pending.get(response.id)!
      pending.delete(response.id)
      operation.response = response
      if ("list" in response) {
        operation.reply = { end: ++history.clock, list: response.list }
        history.replies++
      }
      Deferred.doneUnsafe(responded, Effect.void)
    })
    /** Sends a request, or resends `first`, and waits for its response for a short time. */
    const send = Effect.fnUntraced(function*(request: Omit<Request, "id">, first?: Recorded) {
      const id = ++history.clock
      const origin = { begin: first?.begin ?? id, sentBy: child.pid!, role, version, isResend: first !== undefined }
      const operation: Recorded = { ...request, ...origin, id, reply: undefined }
      const responded = Deferred.makeUnsafe<void>()
      history.operations.push(operation)
      pending.set(id, [operation, responded])
      // Sending to a killed process fails, which leaves the operation indeterminate.
      child.send({ ...request, id }, () => {})
      yield* Effect.timeoutOption(Deferred.await(responded), CALLER_WAIT)
      return operation
    })
    const hasPendingAppend = () => [...pending.values()].some(([{ value }]) => value !== undefined)
    return {
      isHost: role === "host",
      signal,
      kill,
      send,
      hasPendingAppend,
      hasExited: () => (child.exitCode ?? child.signalCode) !== null
    }
  }
)

const pick = <A>(values: ReadonlyArray<A>) =>
  Effect.map(Random.next, (random) => values[Math.floor(random * values.length)]!)

const chance = (probability: number) => Effect.map(Random.next, (random) => random < probability)

/** Some timeouts are so short that they expire while the message is being enqueued or handled. */
const randomTimeout = pick([2, 10, ...Array.from({ length: 18 }, () => 5_000)])

const queuedRoutes = (child: Child): Array<Route> => child.isHost ? ["client", "handle"] : ["client"]

/** Sends one operation. An append with an idempotency key is resent through any process, sometimes even after a reply. */
const sendRandomOperation = Effect.fnUntraced(function*(history: History, children: ReadonlyArray<Child>) {
  const child = yield* pick(children)
  const route = yield* pick<Route>([
    ...queuedRoutes(child),
    yield* pick(["state", "changes"] as const),
    ...child.isHost ? ["priority" as const] : []
  ])
  const value = route !== "state" && route !== "changes" && (yield* chance(0.7)) ? ++history.clock : undefined
  const hasKey = value !== undefined && route !== "priority" && (yield* chance(0.5))
  const server = yield* pick([...Array(SERVERS).keys()])
  const request = { server, value, idempotencyKey: hasKey ? `${value}` : undefined }
  const first = yield* child.send({ ...request, route, timeoutMillis: yield* randomTimeout })
  if (!hasKey) return
  let latest = first
  for (let sends = 1; sends < MAX_SENDS && (latest.reply === undefined || (yield* chance(0.2))); sends++) {
    const other = yield* pick(children)
    const route = yield* pick(queuedRoutes(other))
    latest = yield* other.send({ ...request, route, timeoutMillis: yield* randomTimeout }, first)
  }
})

/** Sends operations on one server to one process at once: transactions that can share a commit, or calls that fill a queue. */
const sendBurst = Effect.fnUntraced(function*(history: History, children: ReadonlyArray<Child>) {
  const [child, server] = [yield* pick(children), yield* Random.nextIntBetween(STARTED_SERVERS, SERVERS - 1)]
  const route = server < FIRST_VERSIONED ? "callTx" : "client"
  const send = Effect.flatMap(chance(0.85), (isAppend) => {
    const value = isAppend ? ++history.clock : undefined
    return child.send({ server, value, route, idempotencyKey: undefined, timeoutMillis: 5_000 })
  })
  yield* Effect.replicateEffect(send, 6, { concurrency: "unbounded" })
})

/** Sends appends for the same server to one process at once, so that they form a batch. */
const sendBatch = Effect.fnUntraced(function*(history: History, children: ReadonlyArray<Child>) {
  const [child, server] = [yield* pick(children), yield* pick([...Array(SERVERS).keys()])]
  const route = yield* pick(queuedRoutes(child))
  const send = Effect.flatMap(chance(0.5), (hasKey) => {
    const value = ++history.clock
    return child.send({ server, value, route, idempotencyKey: hasKey ? `${value}` : undefined, timeoutMillis: 5_000 })
  })
  yield* Effect.replicateEffect(send, 5, { concurrency: "unbounded" })
})

/** Sends operations one after another, forever. `children` can change meanwhile. */
export const runCaller = (history: History, children: ReadonlyArray<Child>) =>
  Effect.forever(Effect.andThen(
    Effect.flatMap(
      Random.next,
      (random) => (random < 0.08 ? sendBurst : random < 0.13 ? sendBatch : sendRandomOperation)(history, children)
    ),
    Effect.flatMap(Random.next, (random) => Effect.sleep(random * MAX_DELAY_MILLIS))
  ))
