/**
 * Adds a mistake to a generated saga, before or after its other steps. The faulty version runs from the start, and a deploy
 * repairs it later, or never. The mistake's own work goes to a second provider, which applies each key once.
 */
import { Effect, Schema } from "effect"
import { DgenWorkflow, Tenant, Transaction } from "effect-dgen"
import { Activity, Workflow, type WorkflowEngine } from "effect/workflow"
import { SeededRandom } from "../../../../src/internal/backend/memory/simulation/random.ts"
import { getOrCreate } from "../../../../src/internal/base/collections/getOrCreate.ts"
import { type Journal, MINUTE } from "./journal.ts"
import { generate, type Saga } from "./program.ts"

export const MISTAKES = ["promise", "finalizer", "childKey", "sharedKey", "providerKey", "handler"] as const

export type Mistake = typeof MISTAKES[number]

/** A saga's fault has the mistake and its place as its label. */
export const mistakeOf = ({ fault }: Saga) => {
  const [kind, place] = fault?.labels.split(" ") ?? []
  return MISTAKES.includes(kind as Mistake) ? { kind: kind as Mistake, isFirst: place === "first" } : undefined
}

export const generateWithMistake = (seed: number): Saga => {
  const random = new SeededRandom(seed, 3)
  const saga = generate(seed)
  const kind = MISTAKES[seed % MISTAKES.length]!
  // Nothing repairs a finalizer that has died, and a refund in an error handler is no fault of the code.
  const isLasting = kind === "finalizer" || kind === "handler" || random.chance(0.3)
  const millis = isLasting ? Infinity : [300, 6_000, 5 * MINUTE][random.between(0, 2)]!
  const labels = `${kind} ${random.chance(0.5) ? "first" : "last"}`
  const fault = { labels, answer: "broken", isDeploy: true, fromMillis: 0, millis } as const
  return { ...saga, fault, suspendsOnFailure: saga.suspendsOnFailure && kind !== "handler" }
}

/** What the second provider has done, by key, as "EXECUTION WORK". */
const ledgers = new WeakMap<Journal, Map<string, string>>()

export const ledgerOf = (journal: Journal) => getOrCreate(ledgers, journal, () => new Map<string, string>())

/** The part of a process's world that the mistakes use. */
interface World {
  readonly journal: Journal
  readonly isFaulty: (label: string) => boolean
  readonly isDead: () => boolean
}

const send = ({ isDead, journal }: World, name: string, work: string, keyName = name) =>
  Activity.make({
    name,
    execute: Effect.flatMap(
      DgenWorkflow.idempotencyKey(keyName),
      (key) => isDead() ? Effect.never : Effect.sync(() => void getOrCreate(ledgerOf(journal), key, () => work))
    )
  })

export const Line = Workflow.make("Line", {
  payload: { key: Schema.String, work: Schema.String },
  idempotencyKey: ({ key }) => key
})

export const runLine = (world: World, { work }: { readonly work: string }) => send(world, "ship", work)

/** Takes the key "line" for other work, so that every order meets another payload there. */
const takeSharedKey = Activity.make({
  name: "sample",
  execute: Effect.asVoid(Line.execute({ key: "line", work: "sample" }, { discard: true, detached: true }))
})

/** The function of a workflow has the services of its worker. */
const inStore = Effect.orDie(Tenant.transact(Transaction.set(["outside"], Uint8Array.of(1)))) as Effect.Effect<void>

type Work = Effect.Effect<unknown, "declined", WorkflowEngine.WorkflowEngine | WorkflowEngine.WorkflowInstance>

const interpret = (kind: Mistake, world: World, execution: string, isFaulty: boolean): Work => {
  const work = (name: string) => `${execution} ${name}`
  const ledger = ledgerOf(world.journal)
  const outside = Effect.promise(async () => void ledger.set(`outside ${ledger.size}`, work("outside")))
  switch (kind) {
    case "promise":
      return isFaulty ? outside : send(world, "mail", work("mail"))
    case "finalizer":
      return Workflow.addFinalizer(() =>
        // The activity gives the finalizer a name that the operator can read.
        Effect.andThen(Activity.make({ name: "undo s0", execute: Effect.void }), execution === "a" ? outside : inStore)
      )
    case "childKey":
      return Effect.forEach(
        ["ink", "pen"],
        (item) => Line.execute({ key: isFaulty || item === "ink" ? execution : work(item), work: work(item) })
      )
    case "sharedKey":
      return Effect.andThen(takeSharedKey, Line.execute({ key: isFaulty ? "line" : execution, work: work("ink") }))
    case "providerKey":
      return Effect.forEach(
        [1, 2, 3],
        (n) => send(world, `invoice ${n}`, work(`invoice ${n}`), isFaulty || n === 1 ? "invoice" : `bill ${n}`)
      )
    case "handler":
      return Effect.tapError(
        Activity.make({
          name: "deliver",
          error: Schema.Literal("declined"),
          execute: Effect.fail("declined" as const)
        }),
        () => send(world, "refund", work("refund"))
      )
  }
}

/** Returns the body of an order with the saga's mistake, if it has one. */
export const withMistake = <A, E, R>(saga: Saga, world: World, execution: string, body: Effect.Effect<A, E, R>) => {
  const mistake = mistakeOf(saga)
  if (mistake === undefined) return body
  const work = interpret(mistake.kind, world, execution, world.isFaulty(saga.fault!.labels))
  return mistake.isFirst ? Effect.andThen(work, body) : Effect.tap(body, work)
}

/**
 * Whether a problem's error is the stop, or the death of a finalizer, that a mistake must cause. Of several deaths, the
 * error has only the first one's cause, so the finalizer is recognized by its name.
 */
export const isMistake = (error = ""): boolean =>
  /(?<!changing value )outside an activity|a payload that differs|derives the idempotency key|calls "undo s0"/.test(
    error
  )
