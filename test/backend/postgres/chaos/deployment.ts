/**
 * The processes and PostgreSQL servers of one chaos run, and what the processes have reported.
 *
 * Owner: the scope of `makeDeployment` owns the servers, the proxies and the child processes.
 *
 * 1. Each slot has one process, which reaches the primary only through the slot's proxy.
 * 2. The primary has a synchronous standby, except while `failOver` runs. A fault can disconnect that standby.
 */
import { Effect, Scope } from "effect"
import { type ChildProcess, fork } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { until } from "../../../support/until.ts"
import { type Proxy, scopedProxy } from "../proxy.ts"
import { scopedServer, type Server, type Standby, startServer, startStandby } from "../throwawayServer.ts"
import { History } from "./history.ts"
import type { Assignment, ChildEvent, Command, Role } from "./protocol.ts"
import { CREATE_TABLE } from "./workload.ts"

const ROLES: ReadonlyArray<Role> = ["host", "host", "caller"]

const SESSIONS = `SELECT concat_ws(' ', count(*), backend_type, state, wait_event, left(query, 60),
  date_trunc('second', now() - min(state_change))) AS line FROM pg_stat_activity
  WHERE backend_type IN ('client backend', 'walsender') GROUP BY backend_type, state, wait_event, left(query, 60)`

const section = (title: string, lines: ReadonlyArray<string>) => [`${title}:`, ...lines.map((line) => `  ${line}`)]

const describeServer = Effect.fnUntraced(function*(title: string, { folder, run }: Server) {
  const sessions = yield* Effect.tryPromise(() => run(SESSIONS)).pipe(
    Effect.timeout("5 seconds"),
    Effect.match({
      onSuccess: (rows) => rows.map(({ line }) => line),
      onFailure: (error) => [`${error.cause ?? error}`]
    })
  )
  const file = path.join(folder, "server.log")
  const log = fs.existsSync(file) ? fs.readFileSync(file, "utf8").trimEnd().split("\n") : []
  return section(title, [...sessions, ...log.slice(-4).map((line) => line.slice(0, 200))])
})

/** One process at a time, and its network. */
export class Slot {
  readonly role: Role
  readonly proxy: Proxy
  /** The number of calls that were acknowledged. */
  calls = 0
  hasStoppedSending = false
  readonly #history: History
  readonly #seed: number
  #name = ""
  #child: ChildProcess | undefined

  constructor(role: Role, proxy: Proxy, history: History, seed: number) {
    this.role = role
    this.proxy = proxy
    this.#history = history
    this.#seed = seed
  }

  get hasExited(): boolean {
    return this.#child === undefined
  }

  start(): void {
    const number = this.#history.processes++
    const name = this.#name = `${this.role}${number}`
    const assignment: Assignment = { url: this.proxy.url, role: this.role, name, seed: 1_000 * this.#seed + number }
    const child = this.#child = fork(path.join(import.meta.dirname, "child.ts"), [JSON.stringify(assignment)], {
      stdio: ["ignore", "ignore", "pipe", "ipc"]
    })
    let stderr = ""
    child.stderr!.on("data", (chunk) => stderr += chunk)
    child.on("message", (event: ChildEvent) => {
      if (event._tag === "Acknowledged" && event.message.sender.startsWith("call:")) this.calls++
      if (event._tag === "StoppedSending") this.hasStoppedSending = true
      this.#history.record(name, event)
    })
    child.on("close", (code) => {
      this.#child = undefined
      if (code !== 0 && !child.killed) this.#history.problems.push(`${name} exited with code ${code}: ${stderr}`)
    })
  }

  describe(): Array<string> {
    const state = this.hasExited ? "has exited" : `has ${this.proxy.connections().length} connections`
    return section(`${this.#name} ${state}`, this.#history.describeProcess(this.#name))
  }

  send(command: Command): void {
    this.#child?.send(command, () => {})
  }

  kill(): void {
    this.#child?.kill("SIGKILL")
  }
}

export interface Deployment {
  readonly history: History
  readonly slots: ReadonlyArray<Slot>
  readonly primary: () => Server
  readonly standby: () => Standby
  /** Silences the open connections of a proxy, and drops them after `silenceMillis`. New connections work. */
  readonly silenceOpen: (proxy: Proxy) => Effect.Effect<void>
  /** Kills the primary, promotes the standby, redirects the proxies to it, and gives it a new standby. */
  readonly failOver: Effect.Effect<void>
  /** The faults so far, and the state of each process and server. */
  readonly describe: Effect.Effect<string>
  /** Waits for a condition. Fails as soon as a process has reported a problem. */
  readonly waitUntil: (what: string, condition: () => boolean) => Effect.Effect<void>
}

export const makeDeployment = Effect.fnUntraced(function*(seed: number, silenceMillis: number) {
  const history = new History()
  const scope = yield* Effect.scope
  let primary: Server = yield* scopedServer(() => startServer())
  yield* Effect.promise(() => primary.run(CREATE_TABLE))
  const addStandby = Scope.provide(scopedServer(() => startStandby(primary)), scope)
  let standby: Standby = yield* addStandby
  const slots = yield* Effect.forEach(
    ROLES,
    (role) =>
      Effect.flatMap(scopedProxy(primary), (proxy) =>
        Effect.acquireRelease(
          Effect.sync(() => new Slot(role, proxy, history, seed)),
          (slot) => Effect.sync(() => slot.kill())
        ))
  )
  for (const slot of slots) slot.start()

  const silenceOpen = Effect.fnUntraced(function*(proxy: Proxy) {
    const connections = proxy.connections()
    for (const { silence } of connections) silence()
    yield* Effect.forkIn(
      Effect.delay(Effect.sync(() => connections.forEach(({ drop }) => drop())), silenceMillis),
      scope
    )
  })

  const failOver = Effect.gen(function*() {
    yield* Effect.promise(primary.kill)
    primary.stop()
    yield* Effect.promise(standby.promote)
    primary = standby
    for (const { proxy } of slots) proxy.redirect(primary.port, "keep")
    standby = yield* addStandby
  })

  const waitUntil = Effect.fnUntraced(function*(what: string, condition: () => boolean) {
    yield* until(
      Effect.sync(() => ({ waitingUntil: what, isDone: condition() || history.problems.length > 0 })),
      ({ isDone }) => isDone
    )
    if (history.problems.length > 0) return yield* Effect.die(new Error(history.problems.join("\n")))
  })

  const describe = Effect.gen(function*() {
    return [
      ...section("Faults", history.describeFaults()),
      ...slots.flatMap((slot) => slot.describe()),
      ...yield* describeServer("The primary", primary),
      ...yield* describeServer("The standby", standby)
    ].join("\n")
  })

  return {
    describe,
    history,
    slots,
    primary: () => primary,
    standby: () => standby,
    silenceOpen,
    failOver,
    waitUntil
  } satisfies Deployment
})
