/** Turns steps of a generated saga into calls of a server, some of which pay a bill that they take from a mailbox. */
import { SeededRandom } from "../../../../src/internal/backend/memory/simulation/random.ts"
import { HOUR, MINUTE } from "./journal.ts"
import { generate, type Node, nodesOf, REUSED_NAME, type Saga, type ServerCall } from "./program.ts"
import type { Answer } from "./provider.ts"

/** The gate runs the seeds from 1 to this one. */
export const GATE_CALL_SEEDS = 24

/** No refusal follows an answer that has taken effect, because a handler's refusal says that nothing has. */
const SCRIPTS: ReadonlyArray<ReadonlyArray<Answer>> = [
  ["declined"],
  ["declined", "declined"],
  ["slow"],
  ["slow"],
  ["garbled"],
  ["garbled", "broken"],
  ["broken", "declined"]
]

export const generateWithCalls = (seed: number): Saga => {
  const random = new SeededRandom(seed, 29)
  const pick = <const A>(...values: ReadonlyArray<A>): A => values[random.between(0, values.length - 1)]!
  const saga = generate(seed)
  const compensates = random.chance(0.55)
  const toCall = (name: string, mayTakeBill: boolean): ServerCall => {
    const paysBill = mayTakeBill && random.chance(0.4)
    return {
      kind: "serverCall",
      name,
      message: paysBill ? pick("Pay", "Hold") : pick("Pay", "Charge", "Charge", "Hold"),
      timeoutMillis: pick(undefined, undefined, undefined, HOUR, 1_000, 100),
      guard: random.chance(0.3),
      isRetried: random.chance(0.3),
      paysBill
    }
  }
  // A bill is not listed if its call loses a race of the fiber that took it. Nor is a child sent any.
  const convert = (node: Node, mayTakeBill: boolean): Node => {
    if (node.kind === "ship" || node.kind === "sleep") return node
    if (!("parts" in node)) {
      const isKept = compensates && random.chance(0.25) && !("reusedName" in node)
      return isKept ? node : toCall(node.name, mayTakeBill)
    }
    const isPlain = ["sequence", "all", "pool", "fork", "forkDetach"].includes(node.kind)
    const parts = node.parts.map((part) => convert(part, mayTakeBill && isPlain))
    // Only a compensation says that a success, which the function has received, needs undoing.
    return { ...node, parts, ...!compensates && "lingers" in node && { lingers: false } } as Node
  }
  const converted = convert(saga.root, true)
  const isEmpty = !nodesOf(converted).some(({ kind }) => kind === "serverCall")
  const steps: Node = isEmpty ? { kind: "all", name: "s98", parts: [toCall("s99", true), converted] } : converted
  // Few sagas have a race, and only without compensations does the list of missed replies alone protect its loser.
  // The sleep ends while the `Charge` holds the lock, so that its success is missed, and while the `Pay` is still queued.
  const rival = (name: string, message: "Pay" | "Charge"): Node => ({ ...toCall(name, false), message, guard: false })
  const race = (): Node => ({
    kind: "race",
    name: "s93",
    parts: [
      { kind: "race", name: "s95", parts: [rival("s96", "Charge"), rival("s97", "Pay")] },
      { kind: "sleep", name: "s92", millis: 50 }
    ]
  })
  const root: Node = !compensates && seed % 2 === 0 ? { kind: "sequence", name: "s94", parts: [race(), steps] } : steps
  const answersOf = ({ kind, name }: Node) =>
    kind !== "serverCall" ? [] : [
      [`send ${name}`, random.chance(0.5) ? pick(...SCRIPTS) : []] as const,
      [`undo ${name}`, random.chance(0.2) ? ["broken" as const] : []] as const
    ]
  const { crash, fault } = saga
  return {
    ...saga,
    root,
    hasFinalizer: saga.hasFinalizer && compensates,
    orders: saga.orders.map((order) => ({
      ...order,
      answers: { ...order.answers, ...Object.fromEntries(nodesOf(root).flatMap(answersOf)) }
    })),
    // The provider forgets a key after a day, and only `compensable` stops repeating a request before that.
    crash: crash && { ...crash, downMillis: Math.min(crash.downMillis, 9 * HOUR) },
    fault: fault?.labels === REUSED_NAME
      ? undefined
      : fault && { ...fault, millis: Math.min(fault.millis, 5 * MINUTE) },
    bank: {
      compensates,
      removesLetters: random.chance(0.3),
      killMillis: random.chance(0.25) ? pick(20, 120, 600, 1_700, 3_000) : undefined,
      billMillis: Array.from({ length: random.between(1, 4) }, () => pick(0, 0, 0, 100, 1_000, 2_500))
    }
  }
}
