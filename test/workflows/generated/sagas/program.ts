/** Generates sagas as data: a workflow, its orders, the provider's answers to each, and the faults around them. */
import { SeededRandom } from "../../../../src/internal/backend/memory/simulation/random.ts"
import type { Answer } from "./provider.ts"

/** A `compensable` activity. `undoName` names both the activity and the key of its compensation. */
export interface Request {
  readonly kind: "request"
  readonly name: string
  readonly undoName: string
  readonly retries: number
}

/** `ship` is an activity that has no compensation. */
export interface Plain {
  readonly kind: "ship" | "sleep"
  readonly name: string
  readonly millis: number
}

/** The second request is made after a refusal of the first, after any error of it, after a timeout, or at once. */
export interface Choice {
  readonly kind: "afterRefusal" | "afterError" | "afterTimeout" | "race" | "namedRace"
  readonly name: string
  readonly parts: readonly [Request, Request]
}

/** `fork` and `forkDetach` fork the first part, run the others, and then join it. */
export interface Group {
  readonly kind: "sequence" | "all" | "pool" | "deadline" | "fork" | "forkDetach" | "child"
  readonly name: string
  readonly parts: ReadonlyArray<Node>
}

export type Node = Request | Plain | Choice | Group

export interface Order {
  readonly name: string
  /** By the name of a request, a compensation or a `ship`, the answers to its first tries. Later ones are `ok`. */
  readonly answers: Readonly<Record<string, ReadonlyArray<Answer>>>
  readonly delayMillis: number
}

/** The activity of the workflow's finalizer, and a name for its result, which a fault makes impossible to store. */
export const FINALIZER = "notify"
export const RESULT = "result"

export interface Saga {
  readonly root: Node
  readonly suspendsOnFailure: boolean
  readonly evicts: boolean
  readonly orders: ReadonlyArray<Order>
  /** The cancellation of the first order, after a commit of the workers. At commit 0, it precedes the first run. */
  readonly cancel?: { readonly commit: number; readonly isUnsafe: boolean } | undefined
  readonly crash?: { readonly commit: number; readonly kind: "before" | "after" | "shutdown" } | undefined
  /** The activity `name` throws for a while: in a version that is deployed and rolled back, or else in every process. */
  readonly fault?:
    | { readonly name: string; readonly isDeploy: boolean; readonly fromMillis: number; readonly millis: number }
    | undefined
  /** Whether the operator waits for a compensation that is tried again, and whether they use `retryAll`. */
  readonly operator: { readonly isPatient: boolean; readonly retriesAll: boolean }
}

export const nodesOf = (node: Node): Array<Node> => [node, ...("parts" in node ? node.parts.flatMap(nodesOf) : [])]

export const format = (node: Node): string => {
  if ("parts" in node) return `${node.kind} ${node.name}(${node.parts.map(format).join(", ")})`
  return node.kind === "request" ? `${node.name} ×${node.retries + 1} / ${node.undoName}` : `${node.kind} ${node.name}`
}

type Pick = <const A>(...values: ReadonlyArray<A>) => A

const generateRoot = (random: SeededRandom, pick: Pick): Node => {
  let names = 0
  const name = () => `s${++names}`
  const request = (own = name(), undoName = `undo ${own}`): Request => ({
    kind: "request",
    name: own,
    undoName,
    retries: pick(0, 0, 1, 2)
  })
  const plain = (kind: Plain["kind"]): Plain => ({ kind, name: name(), millis: pick(100, 700, 3_000) })
  const leaf = (): Node => {
    const kind = pick("request", "request", "request", "choice", "choice", "loop", "ship", "sleep")
    if (kind === "request") return request()
    if (kind === "ship" || kind === "sleep") return plain(kind)
    if (kind === "choice") {
      const style = pick("afterRefusal", "afterRefusal", "afterError", "afterTimeout", "race", "namedRace")
      return { kind: style, name: name(), parts: [request(), request()] }
    }
    // Some loops make the mistake of giving every round's compensation the same name.
    const undoName = random.chance(0.25) ? `undo ${name()}` : undefined
    return { kind: "sequence", name: name(), parts: [1, 2, 3].map(() => request(name(), undoName)) }
  }
  const node = (size: number, mayBeChild: boolean): Node => {
    if (size === 1) return leaf()
    const kind = pick("sequence", "sequence", "sequence", "all", "all", "pool", "deadline", "fork", "child")
    const style = kind === "fork" ? pick("fork", "forkDetach") : kind === "child" && !mayBeChild ? "all" : kind
    const split = random.between(1, size - 1)
    const parts = [split, size - split].map((each) => node(each, mayBeChild && style !== "child"))
    return { kind: style, name: name(), parts: style === "pool" ? [...parts, request()] : parts }
  }
  return { kind: "sequence", name: name(), parts: [node(random.between(1, 4), true), plain("ship")] }
}

const generateAnswers = (root: Node, random: SeededRandom, pick: Pick): Order["answers"] =>
  Object.fromEntries(
    nodesOf(root).flatMap((node): Array<[string, ReadonlyArray<Answer>]> => {
      if (node.kind === "ship") return [[node.name, pick([], ["declined"], ["declined", "declined"])]]
      if (node.kind !== "request") return []
      const own: Array<Answer> = random.chance(0.35)
        ? pick(["declined"], ["lost"], ["lost", "lost", "lost"], ["slow"], ["late"], ["unavailable", "declined"])
        : []
      const undo: Array<Answer> = random.chance(0.15)
        ? pick(["declined"], ["lost"], ["lost", "lost"], ["unavailable"], ["unavailable", "unavailable"])
        : []
      return [[node.name, own], [node.undoName, undo]]
    }).filter(([, answers]) => answers.length > 0)
  )

export const generate = (seed: number): Saga => {
  const random = new SeededRandom(seed, 2)
  const pick: Pick = (...values) => values[random.between(0, values.length - 1)]!
  const maybe = <A>(probability: number, value: A) => random.chance(probability) ? value : undefined
  const root = generateRoot(random, pick)
  const commit = () => random.between(1, 10 * nodesOf(root).length)
  const cancel = maybe(0.5, { commit: random.chance(0.2) ? 0 : commit(), isUnsafe: random.chance(0.25) })
  const requests = nodesOf(root).filter((node) => node.kind === "request")
  const undoNames = requests.map(({ undoName }) => undoName)
  const activities = [...requests.map(({ name }) => name), ...undoNames, ...undoNames, FINALIZER, RESULT]
  const broken = pick(...activities)
  return {
    root,
    suspendsOnFailure: random.chance(0.15),
    evicts: random.chance(0.5),
    orders: ["a", "b", "c"].slice(0, random.between(2, 3)).map((name) => ({
      name,
      answers: generateAnswers(root, random, pick),
      delayMillis: name === "a" && cancel?.commit === 0 ? 14 * 86_400_000 : pick(0, 0, 1_500)
    })),
    cancel,
    crash: maybe(0.5, { commit: commit(), kind: pick("before", "after", "shutdown") }),
    fault: maybe(0.5, {
      name: broken,
      // One version of a function always returns the same result.
      isDeploy: random.chance(0.5) || broken === RESULT,
      fromMillis: pick(0, 0, 300, 2_000),
      millis: pick(6_000, 20_000)
    }),
    operator: { isPatient: random.chance(0.6), retriesAll: random.chance(0.5) }
  }
}
