/**
 * Lists the ways in which a program can end without a crash. The model has no store, no history and no fibers, and shares
 * no code with the engine or with Effect: it rewrites a tree, one event at a time, in every possible order.
 */
import { type Leaf, leaf, leavesOf, type Node, type Pair, type Program, type Race, sequence } from "./program.ts"

export interface Outcome {
  /** `succeeded` with the value, `failed`, `interrupted`, or `suspended` if only a signal that is never sent remains. */
  readonly result: string
  /** The steps that may have begun. */
  readonly begun: ReadonlyArray<string>
  /** The children for which the function has stopped waiting before they ended. */
  readonly cancelled: ReadonlyArray<string>
  /** The steps whose end the function has seen. A failed `activityTx` is left out, because it has no effect. */
  readonly ended: ReadonlyArray<string>
  /** The compensations, in the order in which they run. */
  readonly undone: ReadonlyArray<string>
}

/** `value` is undefined after a failure. */
type Ended = { readonly is: "ended"; readonly value: string | undefined }
type Waiting = { readonly is: "waiting"; readonly leaf: Leaf; readonly since: number; readonly due: number }
/** The first part of a sequence or a catch, or the continuation of a part that has ended with `prefix`. */
type Inside =
  | { readonly is: "first"; readonly node: Pair; readonly inner: State }
  | { readonly is: "rest"; readonly prefix: string; readonly inner: State }
type Both = { readonly is: "both"; readonly node: Pair | Race; readonly left: State; readonly right: State }
type State = Ended | Waiting | Inside | Both

interface World {
  now: number
  begun: ReadonlyArray<string>
  ended: ReadonlyArray<string>
  undone: ReadonlyArray<string>
}

const FAILED: Ended = { is: "ended", value: undefined }

const isFailed = (state: State) => state.is === "ended" && state.value === undefined
const valueOf = (state: State) => state.is === "ended" ? state.value : undefined

const attemptsOf = ({ fails, millis, name }: Leaf): Node => ({
  kind: "catch",
  parts: [
    leaf("activity", `${name}#1`, 0, true),
    sequence(leaf("sleep", `${name}#backoff`, millis), leaf("activity", `${name}#2`, 0, fails))
  ]
})

const begin = (node: Node, world: World): State => {
  if (node.kind === "retry") return begin(attemptsOf(node), world)
  if (node.kind === "sequence" || node.kind === "catch") {
    return { is: "first", node, inner: begin(node.parts[0], world) }
  }
  if ("parts" in node) {
    return { is: "both", node, left: begin(node.parts[0], world), right: begin(node.parts[1], world) }
  }
  world.begun = [...world.begun, node.name].sort()
  const due = node.kind === "signal" ? Math.max(node.millis, world.now) : world.now + node.millis
  return { is: "waiting", leaf: node, since: world.now, due }
}

const end = ({ fails, kind, name, undo }: Leaf, world: World): Ended => {
  const hasEffect = kind === "activityTx" ? !fails : kind === "activity" || kind === "queue" || kind === "child"
  if (hasEffect) world.ended = [...world.ended, name].sort()
  if (undo !== undefined && !fails) world.undone = [`undo ${name}`, ...world.undone]
  return fails ? FAILED : { is: "ended", value: kind === "signal" || kind === "child" ? `${name} ` : "" }
}

/** Ends a concurrent node if its parts allow that. Dropping a part from the tree cancels it. */
const settle = (state: Both, world: World): State => {
  const { left, node, right } = state
  const [first, second] = [valueOf(left), valueOf(right)]
  if ("name" in node) {
    const winner = first ?? second
    if (winner !== undefined) {
      const side = first === undefined ? 1 : 0
      return { is: "rest", prefix: `${winner}${node.name}:${side} `, inner: begin(node.parts[2 + side]!, world) }
    }
    const failures = [left, right].filter(isFailed).length
    return failures >= (node.kind === "race" || node.kind === "namedRace" ? 2 : 1) ? FAILED : state
  }
  if (node.kind === "fork") return right.is === "ended" ? right : state
  if (isFailed(right) || isFailed(left) && (node.kind === "all" || right.is === "ended")) return FAILED
  return first !== undefined && second !== undefined ? { is: "ended", value: first + second } : state
}

const deliver = (state: State, event: Waiting, world: World): State => {
  if (state.is === "ended" || state.is === "waiting") return state === event ? end(event.leaf, world) : state
  if (state.is === "both") {
    const [left, right] = [deliver(state.left, event, world), deliver(state.right, event, world)]
    return settle({ ...state, left, right }, world)
  }
  const inner = deliver(state.inner, event, world)
  if (inner.is !== "ended") return { ...state, inner }
  if (state.is === "rest") return isFailed(inner) ? FAILED : { is: "ended", value: state.prefix + inner.value }
  const continues = isFailed(inner) === (state.node.kind === "catch")
  return continues ? { is: "rest", prefix: inner.value ?? "caught ", inner: begin(state.node.parts[1], world) } : inner
}

const waitsOf = (state: State): Array<Waiting> =>
  state.is === "ended"
    ? []
    : state.is === "waiting"
    ? [state]
    : state.is === "both"
    ? [...waitsOf(state.left), ...waitsOf(state.right)]
    : waitsOf(state.inner)

/** Returns the events that can come next. */
const nextOf = ({ interrupt }: Program, state: State, isTimed: boolean): Array<Waiting | "interrupt"> => {
  const waits = waitsOf(state).filter(({ due }) => due < Infinity)
  if (!isTimed) return interrupt === undefined ? waits : [...waits, "interrupt"]
  const earliest = Math.min(...waits.map(({ due }) => due))
  if (interrupt === undefined || earliest < interrupt.atMillis) return waits.filter(({ due }) => due === earliest)
  const isBusy = waits.some(({ leaf, since }) => leaf.kind === "activity" && since < interrupt.atMillis)
  return isBusy && !interrupt.isUnsafe ? waits : ["interrupt"]
}

/**
 * With `isTimed`, everything takes exactly its duration, and only simultaneous events have several orders. Without it,
 * anything can take any time, as it may on a slow machine.
 */
export const outcomesOf = (program: Program, isTimed: boolean): ReadonlyArray<Outcome> => {
  const outcomes = new Map<string, Outcome>()
  const visited = new Set<string>()
  const children = leavesOf(program.root).flatMap(({ kind, name }) => kind === "child" ? [name] : [])
  const add = (result: string, { begun, ended, undone }: World) => {
    // Every child ends by itself in time, so one that has not ended by now was dropped from the tree.
    const cancelled = children.filter((name) => begun.includes(name) && !ended.includes(name))
    const isUndone = result === "failed" || result === "interrupted"
    const outcome = { result, begun, cancelled, ended, undone: isUndone ? undone : [] }
    outcomes.set(JSON.stringify(outcome), outcome)
  }
  const visit = (state: State, world: World): void => {
    const key = JSON.stringify([state, world], (key, value) => key === "node" ? 0 : key === "leaf" ? value.name : value)
    if (visited.has(key)) return
    visited.add(key)
    if (state.is === "ended") return add(isFailed(state) ? "failed" : `succeeded ${state.value}`, world)
    const events = nextOf(program, state, isTimed)
    if (events.length === 0) add("suspended", world)
    for (const event of events) {
      if (event === "interrupt") add("interrupted", world)
      else {
        const next = { ...world, now: isTimed ? Math.max(world.now, event.due) : 0 }
        visit(deliver(state, event, next), next)
      }
    }
  }
  const world = { now: 0, begun: [], ended: [], undone: [] }
  visit(begin(program.root, world), world)
  return [...outcomes.values()]
}
