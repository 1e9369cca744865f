/** Moves parts of a generated saga into children and grandchildren, and puts timeouts, races and error handlers around them. */
import { SeededRandom } from "../../../../src/internal/backend/memory/simulation/random.ts"
import { type Child, generate, type Moment, type Node, nodesOf, type Saga } from "./program.ts"

/** The gate runs the seeds from 1 to this one. */
export const GATE_CHILD_SEEDS = 24

export const STYLES: ReadonlyArray<Child["style"]> = [
  "awaited",
  "guarded",
  "awaitedTwice",
  "shared",
  "discarded",
  "joined",
  "inActivity",
  "forkChild",
  "forkScoped",
  "forkDetach",
  "forkBesideRelease"
]

const MAX_DEPTH = 2

/** To reuse the name of a step that has moved into another execution is no mistake. */
const withoutForeignName = (node: Node, siblings: ReadonlyArray<Node>): Node => {
  if (node.kind === "child" || !("reusedName" in node)) return node
  return siblings.some(({ name }) => name === node.reusedName) ? node : { kind: node.kind, name: node.name }
}

/**
 * A request that lingers must be listed because its rival has replaced it. This returns whether the rival can now win without
 * doing its work: it races an added sleep, or leaves its child to a fork.
 */
const mayWinIdle = (rival: Node): boolean =>
  nodesOf(rival).some((node) =>
    node.kind === "child" ? node.style.startsWith("fork") : "parts" in node && node.name.startsWith("k")
  )

export const generateWithChildren = (seed: number): Saga => {
  const random = new SeededRandom(seed, 23)
  const pick = <const A>(...values: ReadonlyArray<A>): A => values[random.between(0, values.length - 1)]!
  let names = 0
  const name = () => `k${++names}`
  const sleep = (): Node => ({ kind: "sleep", name: name(), millis: pick(100, 700, 3_000) })
  const toChild = (node: Node, depth: number): Node => {
    const style = random.chance(0.5) ? "awaited" : pick(...STYLES.filter((each) => each !== "shared" || depth === 0))
    // The sleep lets an interrupt reach a child that has already paid.
    const parts = [withoutForeignName(convert(node, depth + 1), []), ...random.chance(0.5) ? [sleep()] : []]
    const child: Node = { kind: "child", name: name(), style, parts }
    if (random.chance(0.65)) return child
    return { kind: pick("afterTimeout", "afterTimeout", "race", "namedRace"), name: name(), parts: [child, sleep()] }
  }
  const convert = (node: Node, depth: number): Node => {
    if (!("parts" in node)) return node
    const inner = depth + (node.kind === "child" ? 1 : 0)
    const probability = inner >= MAX_DEPTH ? 0 : node.kind === "sequence" || node.kind === "child" ? 0.3 : 0.7
    const parts = node.parts.map((part) => random.chance(probability) ? toChild(part, inner) : convert(part, inner))
    const choice = "lingers" in node && mayWinIdle(parts[1]!) ? { lingers: false } : {}
    const converted = { ...node, ...choice, parts: parts.map((part) => withoutForeignName(part, parts)) } as Node
    // Only around children, because an error handler would hide the parent's own requests from its result.
    const isHandled = node.kind === "all" && parts.every(({ kind }) => kind === "child") && random.chance(0.5)
    return isHandled ? { kind: "afterError", name: name(), parts: [converted, sleep()] } : converted
  }
  const saga = generate(seed)
  let root: Node
  do root = convert(saga.root, 0)
  while (!nodesOf(root).some(({ kind }) => kind === "child"))
  // Children take more commits.
  const stretch = <A extends Moment>(moment: A | undefined) =>
    moment?.after === "commit" ? { ...moment, number: random.between(moment.number, 2 * moment.number) } : moment
  const graceMillis = pick(undefined, undefined, 0, 500)
  return { ...saga, root, graceMillis, cancel: stretch(saga.cancel), crash: stretch(saga.crash) }
}
