/**
 * Runs several processes on one store, kills them repeatedly with SIGKILL, and checks the invariants. The workload and
 * its checks are those of the simulation.
 *
 * Owner: `soak` owns the child processes and leaves none running, however it ends. It records their events in the order
 * in which each child reported them.
 *
 * 1. A killed process is replaced immediately. The replacement has a new sender name, so that message ids stay unique.
 * 2. Only events reported before a kill count. Every reported acknowledgement must be in the final state.
 * 3. The final server runs undisturbed in this process. Its clock is set forward past every timeout after which a
 *    caller or a tenant layer counts as dead, so all keys of dead processes must be swept.
 */
import { Clock, Effect, Exit, Result, type Scope, Stream } from "effect"
import { Admin, type Backend, Tenant, Transaction, Tuple } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as path from "node:path"
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { notifyExpiry } from "../../../src/internal/server/storage/expiry/expiry.ts"
import { ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import * as Header from "../../../src/internal/server/storage/rows/header.ts"
import { Process } from "../../../src/internal/store/keys/processTables.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { setClock } from "../../support/setClock.ts"
import { untilTrue } from "../../support/until.ts"
import { type BankObservations, checkBank, drainBank, serveBank, settleBank, wakeConsumers } from "./bank.ts"
import { checkExternalCounts } from "./externalProcesses.ts"
import { check, Journal, makeObservations, type Observations, send, serve } from "./journal.ts"
import { type Assignment, type ChildEvent, LOCK_TIMEOUT, type Role } from "./protocol.ts"
import { backendLayer } from "./store.ts"

/** The role of each process slot. */
const ROLES: ReadonlyArray<Role> = ["server", "batches", "both", "sender", "bank", "bank", "operator", "external"]

/** The roles while the store fails. The others cannot outlast an outage, or would only add load. */
const STORE_FAULT_ROLES: ReadonlyArray<Role> = ["batches", "both", "bank", "bank"]

/** Number of acknowledgements that show progress. It exceeds those that can be on their way when a fault begins. */
const PROGRESS_MESSAGES = 5

/** Number of preloaded processes that can replace killed ones, so that a kill does not wait for a process to load. */
const SPARES = 3

const MIN_KILL_INTERVAL_MILLIS = 100
const MAX_KILL_INTERVAL_MILLIS = 500

/** Probability that a process is frozen instead of killed. A freeze can outlast the lock timeout. */
const STOP_PROBABILITY = 0.2
const MIN_STOP_MILLIS = 500
const MAX_STOP_MILLIS = 2_500

/**
 * Probability that a process that has not done any work yet is skipped. The others are killed while they open the
 * store.
 */
const SKIP_STARTING_PROBABILITY = 0.9

/** Maximum time by which a run is extended on a machine that is too slow to make progress in the requested time. */
const MAX_EXTENSION_MILLIS = 60_000

/** Timeout for the final phase. The messages that are queued at the last kill normally take seconds. */
const SETTLE_LIMIT = "90 seconds"

const POLL_MILLIS = 50

/**
 * Size of a clock jump, in milliseconds. It exceeds the expiry of a process registration and the heartbeat and sweep
 * intervals.
 */
const CLOCK_JUMP_MILLIS = 26 * 60 * 60 * 1_000

interface Place {
  /** The argument for `backendLayer`. */
  readonly store: string
  /** The folder for the children's compile cache. */
  readonly folder: string
}

export interface Options extends Place {
  readonly millis: number
  readonly seed: number
  readonly progress?: (report: Progress) => void
}

export interface Progress {
  readonly kills: number
  readonly acknowledged: number
}

export interface Report extends Progress {
  /** Number of processes that were assigned a role. */
  readonly processCount: number
  readonly applied: number
  readonly actions: number
  /** Number of times that a process was frozen. */
  readonly stops: number
  /** Number of fragile messages that the accounts accepted. */
  readonly fragile: number
  readonly tickets: number
  readonly problems: ReadonlyArray<string>
}

/** A child process that has a role. */
interface Worker {
  readonly child: ChildProcess
  readonly slot: number
  hasWorked: boolean
}

/** Manages the child processes and records their events. */
class Processes {
  readonly observed: Observations = makeObservations()
  readonly problems: Array<string> = []
  readonly bank: BankObservations = { accepted: new Set(), tickets: [] }
  readonly externalCounts = new Map<string, number>()
  readonly #workers = new Map<number, Worker>()
  /** Children that have loaded and are waiting for an assignment. */
  readonly #ready: Array<ChildProcess> = []
  readonly #all = new Set<ChildProcess>()
  readonly #store: string
  readonly #folder: string
  readonly #roles: ReadonlyArray<Role>
  kills = 0
  stops = 0
  processCount = 0
  #ended = false

  constructor({ folder, store }: Place, roles: ReadonlyArray<Role>, spares: number) {
    this.#roles = roles
    this.#folder = folder
    this.#store = store
    // Start one child first, so that the others can use its compile cache.
    this.#spawn(() => {
      for (let i = 1; i < roles.length + spares; i++) this.#spawn()
    })
  }

  /** Whether every slot has been filled at least once. */
  get isComplete(): boolean {
    return this.processCount >= this.#roles.length
  }

  #spawn(ready = () => {}): void {
    const child = fork(path.join(import.meta.dirname, "child.ts"), [], {
      env: { ...process.env, NODE_COMPILE_CACHE: path.join(this.#folder, "compiled") },
      stdio: ["ignore", "ignore", "pipe", "ipc"]
    })
    this.#all.add(child)
    let stderr = ""
    child.stderr!.on("data", (chunk) => stderr += chunk)
    child.once("message", () => {
      this.#ready.push(child)
      this.#assignRole()
      ready()
    })
    child.on("close", (code, signal) => {
      this.#all.delete(child)
      if (signal !== "SIGKILL") this.problems.push(`a child process exited unexpectedly with code ${code}: ${stderr}`)
      if (!this.#ended && this.problems.length === 0) this.#spawn()
    })
  }

  /** Assigns the first free slot to a ready child. */
  #assignRole(): void {
    const slot = this.#roles.findIndex((_, at) => !this.#workers.has(at))
    const child = slot === -1 || this.#ended ? undefined : this.#ready.shift()
    if (child === undefined) return
    const name = `${slot}.${this.processCount++}`
    const worker: Worker = { child, slot, hasWorked: false }
    this.#workers.set(slot, worker)
    child.on("message", (event: ChildEvent) => {
      worker.hasWorked = true
      this.#recordEvent(name, event)
    })
    child.send({ store: this.#store, role: this.#roles[slot]!, name } satisfies Assignment)
    // All of the child's events have been received when `close` fires.
    child.on("close", () => {
      this.#workers.delete(slot)
      this.#assignRole()
    })
  }

  #recordEvent(name: string, event: ChildEvent): void {
    const { acknowledged, actions, order, rejected } = this.observed
    switch (event._tag) {
      case "Acknowledged": {
        acknowledged.set(event.id, event.reply)
        const sent = order.get(name)
        if (sent === undefined) order.set(name, [event.id])
        else sent.push(event.id)
        return
      }
      case "Rejected":
        return void rejected.add(event.id)
      case "Acted":
        return void actions.push(event.id)
      case "Accepted":
        return void this.bank.accepted.add(event.id)
      case "Ticket":
        return void this.bank.tickets.push(event.ticket)
      case "Counted":
        return void this.externalCounts.set(name, event.count)
    }
  }

  /** Kills or freezes a random worker, if a replacement is ready. */
  kill(random: SeededRandom): void {
    if (this.#ready.length === 0) return
    const candidates = [...this.#workers.values()].filter(({ hasWorked }) =>
      hasWorked || !random.chance(SKIP_STARTING_PROBABILITY)
    )
    if (candidates.length === 0) return
    const { child } = candidates[random.between(0, candidates.length - 1)]!
    if (random.chance(STOP_PROBABILITY)) return this.#stop(child, random.between(MIN_STOP_MILLIS, MAX_STOP_MILLIS))
    this.kills++
    child.kill("SIGKILL")
  }

  /** Freezes a process for `millis`. */
  #stop(child: ChildProcess, millis: number): void {
    this.stops++
    child.kill("SIGSTOP")
    const timer = setTimeout(() => child.kill("SIGCONT"), millis)
    child.on("close", () => clearTimeout(timer))
  }

  /** Kills all children. Completes when all of their events have been received. */
  get end(): Effect.Effect<void> {
    return Effect.callback((resume) => {
      this.#ended = true
      if (this.#all.size === 0) return resume(Effect.void)
      for (const child of this.#all) {
        child.on("close", () => {
          if (this.#all.size === 0) resume(Effect.void)
        })
        child.kill("SIGKILL")
      }
    })
  }
}

/** Kills processes until the time is up and the run has made progress, or until a problem is found. */
const killRepeatedly = (processes: Processes, { millis, progress, seed }: Options) =>
  Effect.gen(function*() {
    const random = new SeededRandom(seed)
    const isComplete = Effect.sync(() => processes.isComplete || processes.problems.length > 0)
    yield* Effect.repeat(Effect.delay(isComplete, POLL_MILLIS), { until: (is) => is })
    const until = performance.now() + millis
    const hasProgress = () => processes.kills > 0 && processes.observed.acknowledged.size >= processes.kills
    while (performance.now() < until + (hasProgress() ? 0 : MAX_EXTENSION_MILLIS) && processes.problems.length === 0) {
      yield* Effect.sleep(random.between(MIN_KILL_INTERVAL_MILLIS, MAX_KILL_INTERVAL_MILLIS))
      processes.kill(random)
      progress?.({ kills: processes.kills, acknowledged: processes.observed.acknowledged.size })
    }
  })

/** Returns all keys of the tenant as tuples without its prefix, except the keys of the current tenant layer. */
const scan = Effect.gen(function*() {
  const { backend, instance, prefix } = yield* CurrentTenant
  const ownPrefix = Buffer.from(Process.prefix(prefix, [instance]))
  const rows = yield* Effect.acquireUseRelease(
    backend.begin,
    (driver) => driver.getRange(prefix, Ranges.endOf(prefix), { limit: Infinity, reverse: false }),
    (driver) => Effect.sync(() => driver.close())
  )
  return rows.filter(({ key }) => !ownPrefix.equals(key.subarray(0, ownPrefix.length)))
    // The keys of commit markers end with bytes that are not a tuple.
    .map(({ key }) => Result.getOrElse(Tuple.unpackResult(key, prefix.length), (): Tuple.Tuple => [1, "p", key]))
})

/** Names of the keys that an idle server has in the store. */
const IDLE_SERVER_KEYS = new Set(["header", "state", "push", "pop", "deadCount"])

/** Returns whether a key stays in an idle tenant. */
const isPermanent = (key: Tuple.Tuple): boolean => {
  const [area, kind, , index, part] = key
  const isFormatMarker = key.length === 0
  const isUserKey = area === 0
  if (isFormatMarker || isUserKey) return true
  if (area !== 1) return false
  if (kind === "s") return IDLE_SERVER_KEYS.has(String(part))
  if (kind === "d") {
    return ["list", "count", "manifest", "fields", "releases", "stateReleases"].includes(index as string)
  }
  // The tenant has its activity and, on FoundationDB, a bounded number of counters for shared watches.
  return kind === "r" || kind === "w"
}

const findLeftovers = Effect.map(scan, (keys) => keys.filter((key) => !isPermanent(key)))

/** Ignores this process's other tenant layers, which expire at each jump of the clock and then write their keys again. */
const hasForeignLeftovers = Effect.gen(function*() {
  const { backend } = yield* CurrentTenant
  const isOwnId = (part: Tuple.Element) =>
    part instanceof Uint8Array && Buffer.from(part).includes(Buffer.from(backend.processId))
  return (yield* findLeftovers).some((key) => key[1] !== "p" || !key.some(isOwnId))
})

const formatKey = (key: Tuple.Tuple): string =>
  key.map((part) => part instanceof Uint8Array ? Buffer.from(part).toString("hex") : String(part)).join(" ")

/** Returns whether the journal's queue is empty and unlocked. */
const isIdle = Effect.gen(function*() {
  const { prefix } = yield* CurrentTenant
  const keys = new ServerKeys(prefix, ["Journal"], { name: "Journal", hosted: false })
  return yield* Tenant.transact(Effect.gen(function*() {
    const tx = yield* CurrentAttempt
    const { begin, end } = Tuple.range([], keys.items)
    const [items, bytes] = yield* Effect.all([tx.getRange(begin, end, { limit: 1 }), tx.get(keys.header)])
    if (items.length > 0 || bytes === undefined) return false
    const header = yield* Effect.fromResult(Header.decode(bytes)).pipe(Effect.orDie)
    return header.lock === undefined
  }))
})

const settle = (observed: Observations, offset: { aheadMillis: number }) =>
  Effect.gen(function*() {
    yield* Effect.forkScoped(serve(observed, { lockTimeout: LOCK_TIMEOUT, consumeK: 10 }))
    yield* Effect.forkScoped(serveBank({ lockTimeout: LOCK_TIMEOUT, consumeK: 10 }))
    yield* Effect.repeat(Effect.delay(Effect.exit(wakeConsumers), POLL_MILLIS), { until: Exit.isSuccess })
    yield* settleBank
    yield* Effect.repeat(Effect.delay(isIdle, POLL_MILLIS), { until: (rest) => rest })
    // A sweep runs in the background and can outlast any number of rounds, so only `SETTLE_LIMIT` bounds this loop.
    for (let sweep = 0; sweep === 0 || (yield* hasForeignLeftovers); sweep++) {
      offset.aheadMillis += CLOCK_JUMP_MILLIS
      yield* Effect.scoped(send(observed, `last${sweep}`, 1))
      yield* wakeConsumers
      // The sweeper of the alarms that deferred calls have set would notice the jump only at its next poll.
      const tenant = yield* CurrentTenant
      for (const name of ["Account", "Journal"]) notifyExpiry(tenant, name)
      // On a slow machine, every round would otherwise count its own messages as leftovers.
      yield* drainBank
    }
    const journal = yield* Journal.client()
    const state = (yield* journal.state)!
    const length = yield* journal.queueLength
    const applied = yield* Tenant.transact(Transaction.get(["applied"]))
    return {
      state,
      length,
      accounts: yield* settleBank,
      applied: applied === undefined ? 0 : new DataView(applied.buffer, applied.byteOffset).getInt32(0, true)
    }
  }).pipe(Effect.scoped, Effect.provide(Tenant.layer(["journal"])))

/** Runs the consistency check on the tenant and formats its findings. */
const checkTenant = Stream.runCollect(Admin.tenants.check()).pipe(
  Effect.map((found) => Array.from(found, ({ kind, problem, subject }) => `${subject}, ${kind}: ${problem}`)),
  Effect.provide(Tenant.layer(["journal"]))
)

/** Formats the first orphaned keys after the last tenant layer has closed. */
const finalLeftovers = findLeftovers.pipe(
  Effect.map((keys) => keys.slice(0, 5).map((key) => `orphaned key: ${formatKey(key)}`)),
  Effect.provide(Tenant.layer(["journal"]))
)

const inspect = (processes: Processes): Effect.Effect<Report, unknown, Backend.Backend | Scope.Scope> =>
  Effect.gen(function*() {
    const { kills, processCount, observed } = processes
    // The store must also be consistent immediately after all processes were killed.
    const findingsAfterKill = yield* checkTenant
    const { offsetClock: clock, set } = setClock(yield* Clock.Clock)
    const settled = yield* settle(observed, set).pipe(
      Effect.timeoutOption(SETTLE_LIMIT),
      Effect.provideService(Clock.Clock, clock)
    )
    const { bank, stops } = processes
    const counts = {
      kills,
      processCount,
      stops,
      acknowledged: observed.acknowledged.size,
      actions: observed.actions.length,
      fragile: bank.accepted.size,
      tickets: bank.tickets.length
    }
    if (settled._tag === "None") {
      const problems = ["the final server did not become idle, or did not sweep all keys", ...(yield* finalLeftovers)]
      return { ...counts, applied: 0, problems }
    }
    const { accounts, applied, length, state } = settled.value
    const problems = [
      ...check(observed, { applied, state }, true),
      ...checkBank(processes.bank, accounts),
      ...(yield* checkExternalCounts(processes.externalCounts)),
      ...findingsAfterKill,
      ...(yield* checkTenant)
    ]
    if (counts.acknowledged < kills) {
      problems.push(
        `only ${counts.acknowledged} messages were acknowledged for ${kills} kills, so the run tested nothing`
      )
    }
    if (length !== 0) problems.push(`the queue is empty, but its reported length is ${length}`)
    problems.push(...(yield* finalLeftovers))
    return { ...counts, applied: state.entries.length, problems }
  })

const startProcesses = (place: Place, roles: ReadonlyArray<Role>, spares: number) =>
  Effect.acquireRelease(Effect.sync(() => new Processes(place, roles, spares)), (all) => all.end)

const endAndInspect = Effect.fnUntraced(function*(processes: Processes, { store }: Place) {
  yield* processes.end
  const report = yield* Effect.provide(inspect(processes), backendLayer(store))
  return { ...report, problems: [...processes.problems, ...report.problems] }
})

/** Runs the soak test once on a new store and returns its report. */
export const soak = (options: Options): Effect.Effect<Report, unknown> =>
  Effect.gen(function*() {
    const processes = yield* startProcesses(options, ROLES, SPARES)
    yield* killRepeatedly(processes, options)
    return yield* endAndInspect(processes, options)
  }).pipe(Effect.scoped)

/**
 * Runs the workload while `injectFaults` disturbs the store. No process is replaced, so each has to recover by itself.
 * `awaitProgress` waits until both the journal and the bank have acknowledged further messages, or dies.
 */
export const soakUnderStoreFaults = (
  place: Place,
  injectFaults: (awaitProgress: Effect.Effect<void>) => Effect.Effect<void>
): Effect.Effect<Report, unknown> =>
  Effect.gen(function*() {
    const processes = yield* startProcesses(place, STORE_FAULT_ROLES, 0)
    const { bank, observed, problems } = processes
    const awaitProgress = Effect.suspend(() => {
      const journalGoal = observed.acknowledged.size + PROGRESS_MESSAGES
      const bankGoal = bank.accepted.size + PROGRESS_MESSAGES
      const hasProgress = () => observed.acknowledged.size >= journalGoal && bank.accepted.size >= bankGoal
      return untilTrue(() => hasProgress() || problems.length > 0)
    })
    yield* awaitProgress
    yield* injectFaults(awaitProgress)
    return yield* endAndInspect(processes, place)
  }).pipe(Effect.scoped)
