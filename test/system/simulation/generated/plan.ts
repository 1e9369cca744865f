/** Generates the plan of a run from its seed: the definitions, the messages, the deployment and the incidents. */
import { SeededRandom } from "../../../../src/internal/backend/memory/simulation/random.ts"

export const FEATURES = [
  "timers",
  "idempotency keys",
  "indexes",
  "events",
  "history",
  "durable actions",
  "continuations",
  "callTx",
  "locks",
  "jobs",
  "workflows",
  "subscriptions"
] as const

export type Feature = typeof FEATURES[number]

export type Version = 1 | 2

export interface Definition {
  readonly name: string
  readonly features: ReadonlySet<Feature>
  /** The first application version that has the index. */
  readonly indexedSince: Version
  readonly maxQueueLength: number | undefined
  /** Whether a failing message is dead-lettered. Otherwise it blocks its queue until the operator acts. */
  readonly deadLetters: boolean
  /** Whether the projection of the definition's events is told of purges. */
  readonly hasOnDelete: boolean
}

/** A server. Its tuid is `[id]`, and ids are unique among all definitions. */
export interface Server {
  readonly id: number
  readonly definition: Definition
}

/**
 * Something that a handler does besides appending its message's id to the state. `next` is the id of the message that
 * results. Work that is `broken` fails until the operator repairs it.
 */
export type Step =
  | { readonly kind: "cast" | "callTx"; readonly next: string }
  | { readonly kind: "timer"; readonly next: string; readonly millis: number; readonly isNamed: boolean }
  | { readonly kind: "action" | "job" | "workflow"; readonly next: string; readonly isBroken: boolean }
  | { readonly kind: "emit"; readonly event: string; readonly isBroken: boolean }
  | { readonly kind: "signal"; readonly workflow: string }
  | { readonly kind: "insert"; readonly key: number }
  | { readonly kind: "cancel" | "terminate" }

/** A message. Its payload is its id, by which the handlers and the model look it up. */
export interface Message {
  readonly id: string
  readonly server: Server
  readonly steps: ReadonlyArray<Step>
  readonly isBroken: boolean
  /** Set if a locked handler handles the message. With `"hangs"`, its first run never ends. */
  readonly lock?: "ends" | "hangs" | undefined
}

export interface Send {
  readonly way: "call" | "cast" | "priority" | "callTx" | "find"
  readonly message: Message
  /** The number of copies that are sent with an idempotency key, or 0 for one copy without a key. */
  readonly copies: number
}

export interface Sender {
  readonly role: "client" | "guest" | "host"
  readonly version: Version
  /** The sends of one burst are concurrent. */
  readonly bursts: ReadonlyArray<ReadonlyArray<Send>>
}

export interface Host {
  readonly version: Version
  readonly startMillis: number
  readonly end: { readonly millis: number; readonly isKill: boolean } | undefined
  readonly options: { readonly consumeK?: number; readonly maxResident?: number }
}

/** A purge, or the restore of a backup that is `ageMillis` old. It begins `afterMillis` after the previous incident. */
export type Incident =
  | { readonly kind: "purge"; readonly afterMillis: number; readonly server: Server }
  | { readonly kind: "restore"; readonly afterMillis: number; readonly ageMillis: number }

export interface Plan {
  readonly definitions: ReadonlyArray<Definition>
  readonly servers: ReadonlyArray<Server>
  readonly messages: ReadonlyMap<string, Message>
  readonly senders: ReadonlyArray<Sender>
  readonly hosts: ReadonlyArray<Host>
  readonly incidents: ReadonlyArray<Incident>
  /** The version of the hosts that remain in the end. */
  readonly version: Version
}

export const has = ({ definition }: Server, feature: Feature): boolean => definition.features.has(feature)

/** The id of the message that is sent to each server after the faults have stopped. It has no steps. */
export const lastMessageId = (server: Server): string => `last${server.id}`

/** The longest chain of messages that cause each other. */
const MAX_DEPTH = 2

class Generator {
  readonly random: SeededRandom
  readonly messages = new Map<string, Message>()
  readonly definitions: ReadonlyArray<Definition>
  readonly servers: ReadonlyArray<Server>
  readonly incidents: ReadonlyArray<Incident>

  constructor(seed: number) {
    // The simulation numbers its own streams from 0.
    const random = this.random = new SeededRandom(seed, 2 ** 31)
    const density = this.pick([0.3, 0.5, 0.8])
    this.definitions = ["A", "B"].slice(0, random.between(1, 2)).map((name) => ({
      name,
      features: new Set(FEATURES.filter(() => random.chance(density))),
      indexedSince: this.pick([1, 1, 2]),
      maxQueueLength: this.pick([undefined, undefined, 3]),
      deadLetters: random.chance(0.5),
      hasOnDelete: random.chance(0.5)
    }))
    this.servers = [0, 1, 2].map((id) => ({ id, definition: this.definitions[id % this.definitions.length]! }))
    this.incidents = this.times(0, 3, () =>
      random.chance(0.7)
        ? { kind: "purge", afterMillis: random.between(0, 12_000), server: this.pick(this.servers) }
        : { kind: "restore", afterMillis: random.between(0, 6_000), ageMillis: random.between(1, 4_000) })
    for (const server of this.servers) this.add({ id: lastMessageId(server), server, steps: [], isBroken: false })
  }

  pick<const A>(choices: ReadonlyArray<A>): A {
    return choices[this.random.between(0, choices.length - 1)]!
  }

  times<A>(min: number, max: number, make: () => A): Array<A> {
    return Array.from({ length: this.random.between(min, max) }, make)
  }

  add(message: Message): Message {
    this.messages.set(message.id, message)
    return message
  }

  /** Generates a message and all that it causes. Only a queued message is broken, locks or terminates its server. */
  message(id: string, server: Server, depth: number, isQueued: boolean, extra: ReadonlyArray<Step> = []): Message {
    const count = depth === MAX_DEPTH ? 0 : this.random.between(0, 3 - 2 * depth)
    const steps = Array.from({ length: count }, (_, index) => this.step(`${id}.${index}`, server, depth + 1)).flat()
    if (isQueued && this.random.chance(0.06)) steps.push({ kind: "terminate" })
    const locks = isQueued && has(server, "locks") && this.random.chance(0.25)
    const lock = locks ? this.pick(["ends", "ends", "ends", "hangs"]) : undefined
    return this.add({ id, server, steps: [...extra, ...steps], isBroken: isQueued && this.random.chance(0.07), lock })
  }

  /** A handler sends only to its own server and to later ones, so that locks and full queues form no cycle. */
  step(id: string, server: Server, depth: number): ReadonlyArray<Step> {
    const isBroken = this.random.chance(0.25)
    const next = (target: Server, isQueued = true, extra?: ReadonlyArray<Step>) =>
      this.message(id, target, depth, isQueued, extra).id
    const callees = this.servers.slice(server.id + 1).filter((callee) => has(callee, "callTx"))
    const timer = (): Step => {
      const [millis, isNamed] = [this.random.between(0, 9_000), this.random.chance(0.5)]
      return this.random.chance(0.2) ? { kind: "cancel" } : { kind: "timer", next: next(server), millis, isNamed }
    }
    const workflow = (): Step => {
      const signal = this.random.chance(0.7) ? [{ kind: "signal", workflow: id } as const] : []
      return { kind: "workflow", next: next(this.pick(this.servers), true, signal), isBroken }
    }
    const choices: ReadonlyArray<readonly [boolean, () => Step]> = [
      [true, () => ({ kind: "cast", next: next(this.pick(this.servers.slice(server.id))) })],
      [callees.length > 0, () => ({ kind: "callTx", next: next(this.pick(callees), false) })],
      [has(server, "timers"), timer],
      [has(server, "events"), () => ({ kind: "emit", event: id, isBroken })],
      [has(server, "durable actions"), () => ({ kind: "action", next: next(server), isBroken })],
      [has(server, "jobs"), () => ({ kind: "job", next: next(server), isBroken })],
      [has(server, "workflows"), workflow]
    ]
    return [this.pick(choices.filter(([isPossible]) => isPossible))[1]()]
  }

  send(id: string, role: Sender["role"], server: Server): Send {
    const way = this.pick<Send["way"]>([
      "call",
      "call",
      "cast",
      ...role === "host" ? ["priority"] as const : [],
      ...has(server, "callTx") ? ["callTx"] as const : [],
      ...has(server, "indexes") ? ["find"] as const : []
    ])
    const isQueued = way === "call" || way === "cast"
    // A cast that violates a unique index would be dead-lettered after every requeue.
    const inserts = has(server, "indexes") && (way === "call" || way === "callTx") && this.random.chance(0.6)
    const insert = inserts ? [{ kind: "insert", key: this.random.between(0, 2) } as const] : []
    const message = this.message(id, server, 0, isQueued && !inserts, insert)
    if (!isQueued || !has(server, "idempotency keys") || this.random.chance(0.4)) return { way, message, copies: 0 }
    // A purge deletes idempotency keys, and the model expects the steps of a message only once.
    const isPurged = this.incidents.some((incident) => incident.kind === "purge" && incident.server === server)
    return { way, message, copies: isPurged && message.steps.length > 0 ? 1 : this.random.between(2, 3) }
  }

  sender(name: string, version: Version): Sender {
    const role = this.pick(["client", "guest", "host"])
    let count = 0
    const burst = () => {
      const server = this.pick(this.servers)
      return this.times(1, this.pick([1, 4]), () => this.send(`${name}${count++}`, role, server))
    }
    return { role, version, bursts: this.times(5, 8, burst) }
  }

  host(version: Version, startMillis: number, endMillis?: number): Host {
    const end = endMillis === undefined ? undefined : { millis: endMillis, isKill: this.random.chance(0.5) }
    return { version, startMillis, end, options: this.pick([{}, {}, { consumeK: 1 }, { consumeK: 5, maxResident: 1 }]) }
  }

  /** In an upgrade, the new host starts before or after the old ones end, and may first be rolled back. */
  hosts(isUpgrade: boolean): ReadonlyArray<Host> {
    const time = () => this.random.between(1_000, 15_000)
    if (!isUpgrade) return [this.host(1, 0), ...this.times(0, 1, () => this.host(1, 0, this.pick([undefined, time()])))]
    return [
      ...this.times(1, 2, () => this.host(1, 0, 5_000 + time())),
      ...this.times(0, 1, () => this.host(2, 1_000, 1_000 + time() / 3)),
      this.host(2, time())
    ]
  }
}

export const generate = (seed: number): Plan => {
  const generator = new Generator(seed)
  const version = generator.pick([1, 2])
  const senders = ["a", "b"].map((name) => generator.sender(name, generator.pick([1, version])))
  const { definitions, incidents, messages, servers } = generator
  return { definitions, servers, messages, senders, incidents, version, hosts: generator.hosts(version === 2) }
}
