/**
 * A sequential model of a generated application. It replays the journal, and knows at each entry what each state is and
 * what work is due. It uses nothing of the library.
 *
 * 1. Work is due from the commit that causes it, and happens once. Nothing happens that is not due.
 * 2. Due work is optional if its sender does not know that it was sent, or if the guarantees leave it open.
 * 3. A purge deletes its server at unknown points between two entries. The server's work from before the second entry is
 *    optional, and its work from before the first entry must not happen after the second.
 */
import { type Entry, type Handled, isDeathNotice, type Run, type State } from "./journal.ts"
import { has, type Server, type Step } from "./plan.ts"

const EMPTY: State = { ids: [], key: null }

/** The largest difference between the clocks of two processes. */
const MAX_SKEW_MILLIS = 4_000

/** Work that a purge of `server` deletes, or other work if `server` is undefined. */
export interface Due {
  readonly server: ServerModel | undefined
  /** The server's epoch when the work became due. For a sent message, the bounds of that epoch. */
  readonly epochs: readonly [earliest: number, latest: number]
  isOptional: boolean
}

export interface Emitted extends Due {
  readonly event: string
  readonly isBroken: boolean
}

/** Invariant 3. */
export const isRequired = ({ epochs, isOptional, server }: Due): boolean =>
  !isOptional && (server === undefined || epochs[0] === server.epoch && server.epoch % 2 === 0)

export const isPurged = ({ epochs: [, latest], server }: Due): boolean =>
  server !== undefined && server.epoch >= latest + 2 + latest % 2

export const isSameState = (a: State, b: State): boolean => a.key === b.key && a.ids.join() === b.ids.join()

export class ServerModel {
  readonly server: Server
  state = EMPTY
  epoch = 0
  /** Whether a purge may have deleted the state since the server's last message. */
  mayBeDeleted = false
  /** Whether the state is from before the purge in progress. */
  isDoomed = false
  /** The message that has taken the lock, if no other queued message has been handled since. */
  lockedBy: string | undefined
  namedTimer: string | undefined
  timers: Array<string> = []
  /** The library's ids of the messages in `state.ids`. */
  messageIds: Array<string> = []
  readonly states: Array<State> = []
  readonly events: Array<Emitted> = []
  /** The events that the projection has received since it was last told of the server's deletion. */
  readonly projected: Array<Emitted> = []
  /** The durable actions in the order of their requests, and in the order of their first successful runs. */
  readonly requestedActions: Array<string> = []
  readonly ranActions = new Set<string>()

  constructor(server: Server) {
    this.server = server
  }

  due(): Due {
    return { server: this, epochs: [this.epoch, this.epoch], isOptional: false }
  }

  reset(): void {
    this.state = EMPTY
    this.messageIds = []
    this.isDoomed = false
  }
}

export class Model {
  readonly problems: Array<string> = []
  readonly servers: ReadonlyArray<ServerModel>
  /** Messages by their ids, and other work by the kind and the id of its entry. */
  readonly due = new Map<string, Due>()
  /** Each handled message with its position in the journal, its reply and its server's epoch. */
  readonly handled = new Map<string, { readonly position: number; readonly reply: number; readonly epoch: number }>()
  /** The messages and durable actions that have lost their place in their queue. */
  readonly reordered = new Set<string>()
  /** For each death notice, how many more were sent than received. */
  readonly notices = new Map<string, { server: ServerModel | undefined; missing: number }>()
  /** For each definition, the events that its projection has not passed, and the number of unexplained skips. */
  readonly projections: ReadonlyMap<string, { readonly pending: Array<Emitted>; skips: number }>
  readonly #dueMillis = new Map<string, number>()
  readonly #locked = new Set<string>()
  readonly #run: Run

  constructor(run: Run, journal: ReadonlyArray<Entry>) {
    this.#run = run
    this.servers = run.plan.servers.map((server) => new ServerModel(server))
    this.projections = new Map(run.plan.definitions.map(({ name }) => [name, { pending: [], skips: 0 }]))
    for (const [id, { acknowledged, hasCopies, isRefused, startEpoch }] of run.sent) {
      // Another copy can arrive long after the first was acknowledged.
      const epochs = [startEpoch, hasCopies ? Infinity : acknowledged?.epoch ?? Infinity] as const
      if (!isRefused) this.due.set(id, { server: this.#serverOf(id), epochs, isOptional: acknowledged === undefined })
    }
    journal.forEach((entry, position) => this.#replay(entry, position))
  }

  #serverOf(id: string): ServerModel {
    return this.servers[this.#run.plan.messages.get(id)!.server.id]!
  }

  #expect(name: string, server?: ServerModel): void {
    this.due.set(name, server?.due() ?? { server, epochs: [0, 0], isOptional: false })
  }

  #makeOptional(name: string): void {
    const due = this.due.get(name)
    if (due !== undefined) due.isOptional = true
  }

  /** Invariant 1. */
  #happen(name: string): void {
    const due = this.due.get(name)
    if (due === undefined) this.problems.push(`${name} happened twice, or although it was not due`)
    else if (isPurged(due)) this.problems.push(`${name} happened after its server was purged`)
    this.due.delete(name)
  }

  #countNotice(notice: string, change: number, server?: ServerModel): void {
    const known = this.notices.get(notice)
    this.notices.set(notice, { server: server ?? known?.server, missing: (known?.missing ?? 0) + change })
  }

  #replay(entry: Entry, position: number): void {
    switch (entry.kind) {
      case "handled":
        return this.#handle(entry, position)
      case "locked":
        return this.#lock(this.servers[entry.server]!, entry.id)
      case "timer set": {
        const server = this.#serverOf(entry.id)
        if (entry.isNamed) this.#replaceTimer(server, entry.id)
        server.timers.push(entry.id)
        this.#dueMillis.set(entry.id, entry.dueMillis)
        return this.#expect(entry.id, server)
      }
      case "timer cancelled":
        return this.#cancelTimer(this.servers[entry.server]!, entry.wasPending)
      case "terminated": {
        // The timers are deleted, but those that have fired may have left their messages in the queue.
        const server = this.servers[entry.server]!
        for (const timer of server.timers.splice(0)) this.#makeOptional(timer)
        server.namedTimer = undefined
        return
      }
      case "action ran":
        return void this.#serverOf(entry.id).ranActions.add(entry.id)
      case "job finished":
        if (has(this.#serverOf(entry.id).server, "continuations")) this.#expect(entry.id, this.#serverOf(entry.id))
        return this.#happen(`${entry.kind} ${entry.id}`)
      case "workflow began":
        this.#expect(entry.id, this.#serverOf(entry.id))
        this.#expect(`workflow ended ${entry.id}`)
        return this.#happen(`${entry.kind} ${entry.id}`)
      case "workflow ended":
        return this.#happen(`${entry.kind} ${entry.id}`)
      case "emitted": {
        const server = this.servers[entry.server]!
        const emitted = { ...server.due(), event: entry.event, isBroken: entry.isBroken }
        server.events.push(emitted)
        return void this.projections.get(server.server.definition.name)!.pending.push(emitted)
      }
      case "projected deletion":
        if (this.servers[entry.server]!.epoch === 0) this.problems.push(`the purge of ${entry.server} never happened`)
        return void this.servers[entry.server]!.projected.splice(0)
      case "projected":
        return this.passEvents(entry.definition, entry.event)
      case "skip event":
        return void this.projections.get(entry.definition)!.skips++
      case "found":
        return this.#compareIndex(entry.definition, entry.keys)
      case "purge":
        return this.#purge(this.servers[entry.server]!, entry.epoch)
      case "requeue job":
      case "requeue action": {
        const server = this.#serverOf(entry.id)
        if (entry.kind === "requeue action") this.reordered.add(`action ${entry.id}`)
        return has(server.server, "continuations") ? this.#countNotice(entry.notice, 1, server) : undefined
      }
      case "remove message":
        if (isDeathNotice(entry.id)) return this.#countNotice(entry.id, -1)
        // Another copy with the same idempotency key can still be handled.
        return this.#run.sent.get(entry.id)?.hasCopies ? this.#makeOptional(entry.id) : void this.due.delete(entry.id)
      case "dead-letter message":
      case "requeue message":
        return void this.reordered.add(entry.id)
    }
  }

  #lock(server: ServerModel, id: string): void {
    // A lock that ends without an outcome moves its message to the tail of the queue.
    if (this.#locked.has(id)) this.reordered.add(id)
    this.#locked.add(id)
    server.lockedBy = id
    // The handling has begun, so the message no longer belongs to its timer.
    if (server.namedTimer === id) server.namedTimer = undefined
  }

  /** An entry can be repeated or late, because the purger repeats a purge that has failed. */
  #purge(server: ServerModel, epoch: number): void {
    if (epoch <= server.epoch) return
    server.epoch = epoch
    server.mayBeDeleted = true
    if (epoch % 2 === 1) server.isDoomed = true
    else if (server.isDoomed) server.reset()
  }

  #handle(entry: Handled, position: number): void {
    const { id, state, via } = entry
    const server = this.servers[entry.server]!
    if (server.mayBeDeleted && isSameState(state, EMPTY)) server.reset()
    server.mayBeDeleted = server.epoch % 2 === 1
    if (!isSameState(state, server.state)) {
      this.problems.push(`${id} saw ${JSON.stringify(state)} instead of ${JSON.stringify(server.state)}`)
    }
    if (via === "lock" && server.lockedBy !== id) this.problems.push(`${id} committed without holding its lock`)
    if (via !== "priority") server.lockedBy = undefined
    if (entry.millis < (this.#dueMillis.get(id) ?? 0) - MAX_SKEW_MILLIS) this.problems.push(`${id} fired early`)

    // A purge deletes the idempotency key, so a later copy is a new message.
    const earlier = this.handled.get(id)
    const mayRepeat = this.#run.sent.get(id)?.hasCopies && earlier !== undefined &&
      (earlier.epoch !== server.epoch || server.epoch % 2 === 1)
    if (isDeathNotice(id)) this.#countNotice(id, -1, server)
    else if (!mayRepeat) this.#happen(id)
    if (this.#run.sent.get(id)?.hasCopies && server.epoch > 0) this.reordered.add(id)
    this.handled.set(id, { position, reply: state.ids.length, epoch: server.epoch })

    server.state = { ids: [...state.ids, id], key: state.key }
    server.messageIds.push(entry.messageId)
    for (const step of this.#run.plan.messages.get(id)?.steps ?? []) this.#runStep(server, step, entry)
    server.states.push(server.state)
  }

  /** Timers and events have entries of their own, because a `callTx` can come between them and their message. */
  #runStep(server: ServerModel, step: Step, { id, version }: Handled): void {
    const { definition } = server.server
    switch (step.kind) {
      case "cast":
      case "callTx":
        return this.#expect(step.next, this.#serverOf(step.next))
      case "action":
        server.requestedActions.push(step.next)
        this.#expect(`action ${step.next}`, server)
        return has(server.server, "continuations") ? this.#expect(step.next, server) : undefined
      case "job":
        return this.#expect(`job finished ${step.next}`)
      case "workflow":
        return this.#expect(`workflow began ${step.next}`)
      case "insert": {
        const isTaken = this.#certainServers(definition.name).some(({ state }) => state.key === step.key)
        if (isTaken && server.state.key !== step.key && version >= definition.indexedSince) {
          this.problems.push(`${id} inserted the key of another server`)
        }
        server.state = { ...server.state, key: step.key }
        return
      }
      case "terminate":
        return server.reset()
    }
  }

  /** The message of the previous timer is discarded, even if it is queued. */
  #replaceTimer(server: ServerModel, next: string | undefined): void {
    if (server.namedTimer !== undefined) this.due.delete(server.namedTimer)
    server.namedTimer = next
  }

  #cancelTimer(server: ServerModel, wasPending: boolean): void {
    const id = server.namedTimer ?? ""
    if (server.epoch === 0 && !this.reordered.has(id) && wasPending !== this.due.has(id)) {
      this.problems.push(`cancelling the timer "${id}" of server ${server.server.id} returned ${wasPending}`)
    }
    this.#replaceTimer(server, undefined)
  }

  /** Returns the servers of a definition whose states the model knows. */
  #certainServers(definition: string): ReadonlyArray<ServerModel> {
    return this.servers.filter(({ mayBeDeleted, server }) => server.definition.name === definition && !mayBeDeleted)
  }

  #compareIndex(definition: string, keys: ReadonlyArray<readonly [key: number, server: number]>): void {
    for (const { server: { id }, state } of this.#certainServers(definition)) {
      const found = keys.filter(([, server]) => server === id).map(([key]) => key).join()
      if (found !== `${state.key ?? ""}`) this.problems.push(`the index has [${found}] for ${id}, not ${state.key}`)
    }
  }

  /** Moves a projection past `event`, or to the end. It may pass only skipped events and those of purged servers. */
  passEvents(definition: string, event?: string): void {
    const projection = this.projections.get(definition)!
    const { pending } = projection
    const index = event === undefined ? pending.length : pending.findIndex((emitted) => emitted.event === event)
    if (index < 0) return void this.problems.push(`the event ${event} was projected twice, late or without a cause`)
    for (const passed of pending.splice(0, index)) {
      const isExplained = !isRequired(passed) || passed.isBroken && projection.skips-- > 0
      if (!isExplained) this.problems.push(`the projection missed the event ${passed.event}`)
    }
    const next = pending.shift()
    next?.server!.projected.push(next)
    if (next !== undefined && isPurged(next)) this.problems.push(`the event ${event} was projected after its purge`)
  }
}
