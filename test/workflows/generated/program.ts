/** Generates workflows as data. `model.ts` says how they may end, and `run.ts` runs them on the engine. */
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"

/** Every duration is a multiple of this, so the few milliseconds that a commit takes never change an order. */
export const TICK_MILLIS = 400

/** How a step is undone after a failure. */
export type Undo = "activity" | "activityTx" | undefined

export interface Leaf {
  readonly kind: "activity" | "activityTx" | "retry" | "queue" | "child" | "sleep" | "namedSleep" | "signal" | "fail"
  readonly name: string
  /** The duration. For `retry` it is the backoff, and for `signal` the time at which it is sent, or `Infinity`. */
  readonly millis: number
  /** Whether it fails. The first attempt of `retry` always fails. */
  readonly fails: boolean
  readonly undo?: Undo
}

/** `fork` and `forkJoin` fork the first part and run the second. They then interrupt or join the first. */
export interface Pair {
  readonly kind: "sequence" | "all" | "catch" | "fork" | "forkJoin"
  readonly parts: readonly [Node, Node]
}

/** Races two parts, and continues with the third if the first wins, or else with the fourth. */
export interface Race {
  readonly kind: "race" | "raceFirst" | "namedRace" | "timeout"
  readonly name: string
  readonly parts: readonly [Node, Node, Node, Node]
}

export type Node = Leaf | Pair | Race

export interface Program {
  readonly root: Node
  readonly interrupt?: { readonly atMillis: number; readonly isUnsafe: boolean } | undefined
}

export const leaf = (kind: Leaf["kind"], name: string, millis = 0, fails = false, undo?: Undo): Leaf => ({
  kind,
  name,
  millis,
  fails,
  undo
})

export const sequence = (first: Node, second: Node): Pair => ({ kind: "sequence", parts: [first, second] })

export const nodesOf = (node: Node): Array<Node> => [node, ...("parts" in node ? node.parts.flatMap(nodesOf) : [])]

export const leavesOf = (node: Node): Array<Leaf> => nodesOf(node).filter((each): each is Leaf => !("parts" in each))

/** The function of the child that a `child` leaf executes. */
export const childOf = ({ fails, millis, name }: Leaf): Node =>
  sequence(
    leaf("activityTx", `${name}/reserve`, 0, false, "activityTx"),
    sequence(leaf("sleep", `${name}/sleep`, millis), leaf("activity", `${name}/work`, 0, fails))
  )

export const format = (node: Node): string =>
  "parts" in node
    ? `${node.kind}(${node.parts.map(format).join(", ")})`
    : [node.kind, node.name, node.millis || "", node.fails ? "fails" : "", node.undo ? `undo:${node.undo}` : ""]
      .filter((word) => word !== "").join(" ")

export const generate = (seed: number): Program => {
  const random = new SeededRandom(seed)
  const pick = <const A>(...values: ReadonlyArray<A>): A => values[random.between(0, values.length - 1)]!
  // An execution stays in its run for a short timer, and is suspended for a long one.
  const duration = () => TICK_MILLIS * pick(1, 2, 4, 6)
  let names = 0
  const name = () => `s${++names}`
  const step = (kind: "activity" | "activityTx", fails = false) => {
    const millis = kind === "activity" ? TICK_MILLIS * pick(0, 1, 1, 3) : 0
    return leaf(kind, name(), millis, fails, pick<Undo>("activity", "activityTx", undefined))
  }
  const anyLeaf = (): Leaf => {
    const kind = pick("activity", "activityTx", "wait", "wait", "signal", "signal", "work", "work")
    const fails = random.chance(0.15)
    if (kind === "wait") return random.chance(0.1) ? leaf("fail", name(), 0, true) : sleep()
    if (kind === "work") return leaf(pick("retry", "queue", "child"), name(), duration(), fails)
    if (kind === "signal") return leaf(kind, name(), TICK_MILLIS * pick(0, 1, 3, 5, 7, 10, 14, Infinity), fails)
    return step(kind, fails)
  }
  const sleep = () => leaf(pick("sleep", "namedSleep"), name(), duration())
  const node = (size: number): Node => {
    if (size === 1) return anyLeaf()
    const split = random.between(1, size - 1)
    const kind = pick("sequence", "sequence", "sequence", "all", "all", "race", "race", "timeout", "fork", "catch")
    if (kind !== "race" && kind !== "timeout") {
      return { kind: kind === "fork" ? pick("fork", "forkJoin") : kind, parts: [node(split), node(size - split)] }
    }
    const [first, second] = kind === "race"
      ? [node(split), node(size - split)]
      : [node(size - 1), leaf("sleep", name(), duration())]
    // Each side of a race pays in its own way, so a race that ends twice pays twice.
    const pay = () => step(pick("activity", "activityTx"))
    const style = kind === "race" ? pick("race", "race", "raceFirst", "namedRace") : kind
    return { kind: style, name: name(), parts: [first, second, pay(), pay()] }
  }
  const body = node(random.between(3, 7))
  // A late end makes replays meet the signals and deadlines that lost, and a failure shows the compensations.
  const end = leaf("signal", name(), TICK_MILLIS * pick(12, 20), random.chance(0.5))
  const atMillis = TICK_MILLIS * (random.between(0, 9) + 0.5)
  return {
    root: sequence(body, end),
    interrupt: random.chance(0.3) ? { atMillis, isUnsafe: random.chance(0.3) } : undefined
  }
}

/** The name of the step that a deploy changes, and its name after a renaming. */
export const CHANGED = "changed"
export const RENAMED = "renamed"

const CHANGES = ["adds", "renames", "removes", "moves", "changes the duration of"] as const

export interface Deploy {
  readonly change: typeof CHANGES[number]
  readonly before: Program
  readonly after: Program
}

const isSequential = (node: Node, index: number) => node.kind === "sequence" || node.kind === "catch" || index > 1

export const isInBranch = (node: Node, target: Node): boolean =>
  "parts" in node && node !== target &&
  node.parts.some((part, index) =>
    nodesOf(part).includes(target) && (!isSequential(node, index) || isInBranch(part, target))
  )

const insert = (node: Node, step: Leaf, target: Node): Node =>
  node === target
    ? sequence(step, node)
    : "parts" in node
    ? { ...node, parts: node.parts.map((part) => insert(part, step, target)) } as unknown as Node
    : node

/** Returns two versions of a program, which differ in one step. */
export const generateDeploy = (seed: number): Deploy => {
  const [program, random] = [generate(seed), new SeededRandom(seed, 1)]
  const limits = new Set(nodesOf(program.root).flatMap((node) => node.kind === "timeout" ? [node.parts[1]] : []))
  const places = nodesOf(program.root).filter((node) => !limits.has(node))
  const take = () => places.splice(random.between(0, places.length - 1), 1)[0]!
  const [from, to] = [take(), take()]
  const step = random.chance(0.5) ? leaf("activityTx", CHANGED) : leaf("activity", CHANGED, TICK_MILLIS)
  const at = (place: Node, added: Leaf) => ({ ...program, root: insert(program.root, added, place) })
  // No other timer has these durations, so no other timer changes its ordinal.
  const sleep = (ticks: number) => at(from, leaf("sleep", CHANGED, ticks * TICK_MILLIS))
  const change = CHANGES[seed % CHANGES.length]!
  const [before, after] = ({
    adds: [program, at(to, step)],
    renames: [at(from, step), at(from, { ...step, name: RENAMED })],
    removes: [at(from, step), program],
    moves: [at(from, step), at(to, step)],
    "changes the duration of": [sleep(3), sleep(5)]
  } as const)[change]
  return { change, before, after }
}
