/** Generates sagas as data: a workflow, its orders, the provider's answers to each, and the faults around them. */
import { SeededRandom } from "../../../../src/internal/backend/memory/simulation/random.ts"
import { HOUR, MINUTE } from "./journal.ts"
import type { Answer } from "./provider.ts"

/** A call of `compensable`. An option that is `undefined` has its default. */
export interface Request {
  readonly kind: "request"
  readonly name: string
  readonly retry: { readonly times: number; readonly millis: number } | undefined
  readonly timeoutMillis: number | undefined
  readonly settleMillis: number | undefined
}

/**
 * An `activityTx` with `withCompensation`. The compensation of a `take` is an `activityTx` too, and that of a `debit` calls
 * the provider in `Activity.retry`. A faulty version calls the activity `reusedName`, like the one before it.
 */
export interface Take {
  readonly kind: "take" | "debit"
  readonly name: string
  readonly reusedName?: string
}

/** An ordinary activity that calls the provider, with `withCompensation`. `guard` puts `Effect.uninterruptible` around both. */
export interface Booking {
  readonly kind: "booking"
  readonly name: string
  readonly guard: boolean
}

/** A `DgenWorkflow.call` of the server in `bank.ts`. `guard` puts `Effect.uninterruptible` around it and its compensation. */
export interface ServerCall {
  readonly kind: "serverCall"
  readonly name: string
  readonly message: "Pay" | "Hold" | "Charge"
  readonly timeoutMillis: number | undefined
  readonly guard: boolean
  /** Whether `Activity.retry` repeats it once, unless it may have run. */
  readonly isRetried: boolean
  /** Whether it first takes a bill from the mailbox. It is skipped if none arrives. */
  readonly paysBill: boolean
}

/** `ship` is an activity that has no compensation. */
export interface Plain {
  readonly kind: "ship" | "sleep"
  readonly name: string
  readonly millis: number
}

/** The second part runs after a refusal of the first, after any error of it, after a timeout, or at once. */
export interface Choice {
  readonly kind: "afterRefusal" | "afterError" | "afterTimeout" | "race" | "namedRace"
  readonly name: string
  readonly parts: readonly [Node, Node]
  /** Whether the first branch sleeps after its answer, so that it can lose although its request has succeeded. */
  readonly lingers?: boolean
}

/** `fork` and `forkDetach` fork the first part, run the others, and then join it. */
export interface Group {
  readonly kind: "sequence" | "all" | "pool" | "deadline" | "fork" | "forkDetach"
  readonly name: string
  readonly parts: ReadonlyArray<Node>
}

/** A child that runs its parts in sequence. */
export interface Child {
  readonly kind: "child"
  readonly name: string
  readonly parts: ReadonlyArray<Node>
  /**
   * How the parent calls it:
   * - `guarded`: under `Effect.uninterruptible`
   * - `awaitedTwice`: in two fibers, of which one has a timeout
   * - `shared`: with the same key in all orders
   * - `discarded`: with `discard`. `joined` then awaits it too.
   * - `forkChild`, `forkScoped` and `forkDetach`: in a fork that nothing joins
   * - `forkBesideRelease`: with `discard`, in a scoped fork that waits until a slow release has begun
   */
  readonly style:
    | "awaited"
    | "guarded"
    | "awaitedTwice"
    | "shared"
    | "discarded"
    | "joined"
    | "inActivity"
    | "forkChild"
    | "forkScoped"
    | "forkDetach"
    | "forkBesideRelease"
}

export type Node = Request | Booking | ServerCall | Take | Plain | Choice | Group | Child

/** Stands for the parent in the name of a shared child. It begins like the second order, whose answers that child gets. */
export const SHARED = "b-shared"

/** A child's execution has the name of its parent, a slash and the name of its node. */
export const executionOf = (parent: string, { name, style }: Child): string =>
  `${style === "shared" ? SHARED : parent}/${name}`

export interface Order {
  readonly name: string
  /** By the label of a call, such as "send s1" or "undo s1", the answers to its first tries. Later ones are `ok`. */
  readonly answers: Readonly<Record<string, ReadonlyArray<Answer>>>
  readonly delayMillis: number
}

export const FINALIZER = "notify"

/** The labels of three mistakes in the code: a result that cannot be stored, a reused name, and a new step without a patch. */
export const [BAD_RESULT, REUSED_NAME, NEW_STEP] = ["result", "name", "step"]

/** The moment after the workers' commit or call of the provider with this number. */
export interface Moment {
  readonly after: "commit" | "call"
  readonly number: number
}

/** For a while, each call whose label matches gets `answer`: in a version that is deployed and rolled back, or else in every process. */
export interface Fault {
  readonly labels: string
  readonly answer: "broken" | "garbled" | "unavailable"
  readonly isDeploy: boolean
  readonly fromMillis: number
  readonly millis: number
}

export interface Saga {
  readonly root: Node
  readonly hasFinalizer: boolean
  readonly suspendsOnFailure: boolean
  readonly evicts: boolean
  /** The `InterruptGrace` of the orders and their children. */
  readonly graceMillis?: number | undefined
  readonly orders: ReadonlyArray<Order>
  /** Present if the saga calls a server. */
  readonly bank?: {
    /** Without compensations, an operator can retry an execution that has failed. */
    readonly compensates: boolean
    /** Whether the operator removes dead letters, instead of requeueing them. */
    readonly removesLetters: boolean
    /** When the operator kills the server of the second order. */
    readonly killMillis: number | undefined
    /** The pause before each bill. */
    readonly billMillis: ReadonlyArray<number>
  }
  /**
   * The cancellation of the first order. With the number 0, it precedes the first run. `terminateMillis` later, the operator
   * tries to terminate that order, whatever it is doing.
   */
  readonly cancel?: Moment & { readonly isUnsafe: boolean; readonly terminateMillis?: number | undefined } | undefined
  /** `before` loses the commit of its moment. No process runs for `downMillis` afterwards. */
  readonly crash?: Moment & { readonly kind: "before" | "after" | "shutdown"; readonly downMillis: number } | undefined
  readonly fault?: Fault | undefined
  /**
   * What the operator does about a problem that may end by itself. `givesUp` also terminates. `resumes` and `interrupts` first
   * try their commands on every problem, without reading it or asking the provider.
   */
  readonly operator: "waits" | "resumes" | "interrupts" | "givesUp"
}

export const nodesOf = (node: Node): Array<Node> => [node, ...("parts" in node ? node.parts.flatMap(nodesOf) : [])]

export const format = (node: Node): string => {
  const detail = node.kind === "child" ? ` ${node.style}` : "lingers" in node && node.lingers ? " lingers" : ""
  if ("parts" in node) return `${node.kind} ${node.name}${detail}(${node.parts.map(format).join(", ")})`
  const { kind, name, ...options } = node
  return `${kind} ${name} ${JSON.stringify(options)}`
}

type Pick = <const A>(...values: ReadonlyArray<A>) => A

const generateRoot = (random: SeededRandom, pick: Pick): Node => {
  let names = 0
  const name = () => `s${++names}`
  const request = (): Request => ({
    kind: "request",
    name: name(),
    retry: pick(undefined, { times: 4, millis: 5 * HOUR }, ...[0, 1, 1, 2].map((times) => ({ times, millis: 1_500 }))),
    // The default is rare, because a process renews its lease throughout a call.
    timeoutMillis: random.chance(0.1) ? undefined : 2_000,
    settleMillis: pick(undefined, undefined, undefined, 2 * MINUTE)
  })
  const take = (): Take => ({ kind: pick("take", "debit"), name: name() })
  const plain = (kind: Plain["kind"]): Plain => ({ kind, name: name(), millis: pick(100, 700, 3_000) })
  const leaf = (): Node => {
    const kind = pick("request", "request", "request", "choice", "choice", "loop", "take", "takes", "ship", "sleep")
    if (kind === "request") return request()
    if (kind === "take") return take()
    if (kind === "ship" || kind === "sleep") return plain(kind)
    if (kind === "choice") {
      const style = pick("afterRefusal", "afterRefusal", "afterError", "afterTimeout", "race", "namedRace")
      return { kind: style, name: name(), parts: [request(), request()] }
    }
    if (kind === "loop") return { kind: "sequence", name: name(), parts: [request(), request(), request()] }
    const first = take()
    return { kind: "sequence", name: name(), parts: [first, { ...take(), reusedName: first.name }] }
  }
  const node = (size: number, mayBeChild: boolean): Node => {
    if (size === 1) return leaf()
    const kind = pick("sequence", "sequence", "sequence", "all", "all", "pool", "deadline", "fork", "child")
    const style = kind === "fork" ? pick("fork", "forkDetach") : kind === "child" && !mayBeChild ? "all" : kind
    const split = random.between(1, size - 1)
    const parts = [split, size - split].map((each) => node(each, mayBeChild && style !== "child"))
    if (style === "child") return { kind: style, name: name(), parts, style: "awaited" }
    return { kind: style, name: name(), parts: style === "pool" ? [...parts, request()] : parts }
  }
  return { kind: "sequence", name: name(), parts: [node(random.between(1, 4), true), plain("ship")] }
}

type Script = ReadonlyArray<Answer>

const SENDS: ReadonlyArray<Script> = [
  ["declined"],
  ["declined"],
  ["lost"],
  ["lost", "lost", "lost"],
  ["slow"],
  ["late"],
  ["stray", "unavailable", "unavailable"],
  ["garbled", "broken", "unavailable"],
  ["unavailable", "declined"],
  ["lost", "declined", "declined"],
  // Only a crash leads to the second answer.
  ["ok", "declined", "declined"],
  ["slow", "declined", "declined"]
]
/** After these, the request has not arrived, so an operator may force a retry. */
const OUTAGES: ReadonlyArray<Script> = [
  ["unavailable", "unavailable", "unavailable", "declined"],
  ["unavailable", "declined", "declined", "lost"],
  ["broken", "declined"]
]
const FINDS: ReadonlyArray<Script> = [["lost"], ["unavailable"], ["broken", "unavailable"]]
const UNDOS: ReadonlyArray<Script> = [...FINDS, ["declined"], ["declined"], ["garbled"], ["lost", "lost"], ["slow"]]

const generateAnswers = (
  root: Node,
  sends: ReadonlyArray<Script>,
  random: SeededRandom,
  pick: Pick
): Order["answers"] => {
  const maybe = (probability: number, label: string, scripts: ReadonlyArray<Script>) =>
    random.chance(probability) ? [[label, pick(...scripts)] as const] : []
  const answersOf = ({ kind, name }: Node) => {
    if (kind === "ship") return maybe(0.65, `ship ${name}`, [["declined"], ["declined", "declined"]])
    if (kind === "debit") return maybe(0.3, `undo ${name}`, UNDOS)
    if (kind !== "request") return []
    return [
      ...maybe(0.5, `send ${name}`, sends),
      ...maybe(0.2, `find ${name}`, FINDS),
      ...maybe(0.2, `undo ${name}`, UNDOS)
    ]
  }
  return Object.fromEntries([...nodesOf(root).flatMap(answersOf), ...maybe(0.25, `undo ${FINALIZER}`, UNDOS)])
}

const generateFault = (root: Node, operator: Saga["operator"], random: SeededRandom, pick: Pick): Fault => {
  const millis = pick(6_000, 20_000, 5 * MINUTE, 10.5 * HOUR, 10.5 * HOUR, 30 * HOUR)
  if (random.chance(0.25)) {
    return { labels: NEW_STEP, answer: "broken", isDeploy: true, fromMillis: pick(0, 300, 300, 2_000, 6_000), millis }
  }
  if (nodesOf(root).some((node) => "reusedName" in node) && random.chance(0.5)) {
    // An operator who gives up interrupts the executions, and then no deploy is needed.
    const untilFix = operator === "givesUp" ? Infinity : millis
    return { labels: REUSED_NAME, answer: "broken", isDeploy: true, fromMillis: 0, millis: untilFix }
  }
  const steps = nodesOf(root).filter(({ kind }) => /request|take|debit/.test(kind))
  const name = pick(FINALIZER, ...steps.map(({ name }) => name))
  const labels = pick("(send|find|undo) .*", "send .*", "find .*", "undo .*", "undo .*", `.* ${name}`, BAD_RESULT)
  return {
    labels,
    answer: pick("broken", "garbled", "garbled", "unavailable"),
    // One version of a function always returns the same result.
    isDeploy: random.chance(0.4) || labels === BAD_RESULT,
    fromMillis: pick(0, 0, 300, 2_000),
    millis
  }
}

/** The gate runs the seeds from 1 to this one. */
export const GATE_SEEDS = 90

/** Turns some requests into bookings. It has its own random numbers, so that the other sagas of each seed stay the same. */
const withBookings = (seed: number, saga: Saga): Saga => {
  const random = new SeededRandom(seed, 7)
  if (!random.chance(0.3)) return saga
  const names = new Set<string>()
  const convert = (node: Node): Node => {
    if ("parts" in node) return { ...node, parts: node.parts.map(convert) } as Node
    if (node.kind !== "request" || !random.chance(0.6)) return node
    names.add(node.name)
    return { kind: "booking", name: node.name, guard: random.chance(0.2) }
  }
  const root = convert(saga.root)
  const answers = () => [...names].map((name) => [`send ${name}`, [random.chance(0.6) ? "slow" : "ok"]] as const)
  const orders = saga.orders.map((order) => ({
    ...order,
    answers: { ...order.answers, ...Object.fromEntries(answers()) }
  }))
  // The provider forgets a key after a day, and only `compensable` stops repeating a request before that.
  const crash = saga.crash && { ...saga.crash, downMillis: Math.min(saga.crash.downMillis, 9 * HOUR) }
  const fault = saga.fault && saga.fault.millis < Infinity
    ? { ...saga.fault, millis: Math.min(saga.fault.millis, 5 * MINUTE) }
    : saga.fault
  return { ...saga, root, orders, crash, fault }
}

/** Lets some branches linger, with random numbers of its own too. */
const withLingering = (seed: number, saga: Saga): Saga => {
  const random = new SeededRandom(seed, 11)
  const convert = (node: Node): Node => {
    if (!("parts" in node)) return node
    if (["afterTimeout", "race", "namedRace"].includes(node.kind)) {
      return { ...node, lingers: random.chance(0.5) } as Node
    }
    return { ...node, parts: node.parts.map(convert) } as Node
  }
  return { ...saga, root: convert(saga.root) }
}

export const generate = (seed: number): Saga => withLingering(seed, withBookings(seed, generateWithoutBookings(seed)))

const generateWithoutBookings = (seed: number): Saga => {
  const random = new SeededRandom(seed, 2)
  const pick: Pick = (...values) => values[random.between(0, values.length - 1)]!
  const maybe = <A>(probability: number, value: A) => random.chance(probability) ? value : undefined
  const root = generateRoot(random, pick)
  const size = nodesOf(root).length
  const moment = (): Moment =>
    random.chance(0.5)
      ? { after: "commit", number: random.between(1, 10 * size) }
      : { after: "call", number: random.between(1, size) }
  const crashMoment = moment()
  const cancelMoment = pick<Moment>({ after: "commit", number: 0 }, crashMoment, moment(), moment(), moment())
  const isUnsafe = random.chance(0.45)
  const terminateMillis = maybe(isUnsafe ? 0.6 : 0.1, pick(0, 20, 80, 300, 1_000, 3_000, 6 * MINUTE))
  const cancel = maybe(0.55, { ...cancelMoment, isUnsafe, terminateMillis })
  const operator = pick("waits", "waits", "resumes", "interrupts", "givesUp", "givesUp")
  const suspendsOnFailure = random.chance(0.35)
  const sends = suspendsOnFailure ? [...SENDS, ...OUTAGES, ...OUTAGES, ...OUTAGES, ...OUTAGES] : SENDS
  return {
    root,
    hasFinalizer: random.chance(0.5),
    suspendsOnFailure,
    evicts: random.chance(0.5),
    orders: ["a", "b", "c"].slice(0, random.between(2, 3)).map((name) => ({
      name,
      answers: generateAnswers(root, sends, random, pick),
      delayMillis: name === "a" && cancel?.number === 0 ? 14 * 24 * HOUR : pick(0, 0, 1_500)
    })),
    cancel,
    crash: maybe(0.55, {
      ...crashMoment,
      kind: pick("before", "after", "shutdown"),
      downMillis: pick(0, 0, 9 * HOUR, 48 * HOUR, 48 * HOUR)
    }),
    fault: maybe(0.65, generateFault(root, operator, random, pick)),
    operator
  }
}
