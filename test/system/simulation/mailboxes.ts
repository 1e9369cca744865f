/**
 * Workload for mailboxes under simulated faults. Executions take values in several ways, and some are interrupted. Their
 * senders are processes that crash and begin again, and other workflows.
 *
 * The law: each stored value is handled by exactly one step, returned by `close`, or listed, and no refused value is stored.
 * The name of a step has its position, so a replay that assigned the values differently would show.
 */
import { Effect, Layer, Option, Random, Schema } from "effect"
import { Admin, DgenWorkflow, DurableMailbox, Tenant } from "effect-dgen"
import { Activity, Workflow, type WorkflowEngine } from "effect/workflow"
import { getOrCreate } from "../../../src/internal/base/collections/getOrCreate.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const VALUES_PER_SENDER = 5
const SENDERS = ["a", "b", "w"]

/** Longer than any run, in steps of ten seconds. */
const MAX_SETTLE_STEPS = 120

const range = (length: number) => Array.from({ length }, (_, index) => index)

const options = { payload: { n: Schema.Int }, idempotencyKey: ({ n }: { readonly n: number }) => String(n) }
const [Chat, Relay] = [Workflow.make("Chat", options), Workflow.make("Relay", options)]
const Inbox = DurableMailbox.make("inbox", { payload: Schema.String, idempotencyKey: (value) => value })

/** By execution and value, as in "3 a1". */
export const makeObservations = () => ({
  /** The names of the steps that have begun with the value. */
  steps: new Map<string, Set<string>>(),
  /** Whether the latest answer to its sender was an acceptance. */
  isAccepted: new Map<string, boolean>()
})

type Observations = ReturnType<typeof makeObservations>

const pause = (maxMillis: number) => Effect.flatMap(Random.next, (share) => Effect.sleep(share * maxMillis))

// --- receivers ---

type Code = Effect.Effect<unknown, never, WorkflowEngine.WorkflowEngine | WorkflowEngine.WorkflowInstance>
type Handle = (name: string, value: string) => Code

const take = DurableMailbox.take(Inbox)

const untilQuiet = Effect.fnUntraced(function*(handle: Handle, fiber: string) {
  for (let round = 0, misses = 0; misses < 4; round++) {
    const next = yield* Effect.timeoutOption(take, 1_500)
    if (Option.isSome(next)) yield* handle(`${fiber} ${round}`, next.value)
    else misses++
  }
})

const endlessly = Effect.fnUntraced(function*(handle: Handle) {
  for (let round = 0;; round++) yield* handle(`loop ${round}`, yield* take)
})

const masked = (handle: Handle): Code =>
  Effect.forEach(range(9), (round) =>
    Effect.uninterruptibleMask((restore) =>
      Effect.flatMap(
        restore(Effect.timeoutOption(take, "8 seconds")),
        (next) => Option.isSome(next) ? handle(`masked ${round}`, next.value) : Effect.void
      )
    ))

const handleRest = (handle: Handle): Code =>
  Effect.flatMap(DurableMailbox.close(Inbox), Effect.forEach((value, index) => handle(`rest ${index}`, value)))

/** The last one must list nothing, unless it is interrupted before it has run. */
const RECEIVERS: ReadonlyArray<(handle: Handle) => Code> = [
  (handle) => untilQuiet(handle, "only"),
  (handle) => Effect.all([untilQuiet(handle, "left"), untilQuiet(handle, "right")], { concurrency: 2 }),
  (handle) => Effect.andThen(Effect.timeoutOption(endlessly(handle), "6 seconds"), handleRest(handle)),
  (handle) => Effect.andThen(Effect.forkChild(endlessly(handle)), Effect.sleep("6 seconds")),
  (handle) => Effect.ensuring(masked(handle), handleRest(handle))
]

/** Each receiver runs twice, and is interrupted the second time. */
export const EXECUTIONS = range(2 * RECEIVERS.length)

// --- processes ---

const tenant = Tenant.layer(["chats"])

const to = (n: number, value: string) => ({ workflow: Chat, key: String(n), value })

const isAccepted = <E, R>(send: Effect.Effect<unknown, E | DurableMailbox.SendRefused, R>) =>
  Effect.catchIf(Effect.as(send, true), Schema.is(DurableMailbox.SendRefused), () => Effect.succeed(false))

export const work = (observed: Observations, maxCachedRuns: number) => {
  const chat = Chat.toLayer(({ n }) =>
    Effect.asVoid(RECEIVERS[n % RECEIVERS.length]!((name, value) => {
      const note = () => getOrCreate(observed.steps, `${n} ${value}`, () => new Set()).add(name)
      return Activity.make({ name, execute: Effect.andThen(Effect.sync(note), pause(800)) })
    }))
  )
  const relay = Relay.toLayer(({ n }) =>
    Effect.forEach(
      range(VALUES_PER_SENDER),
      (index) =>
        Effect.flatMap(Effect.orDie(isAccepted(DurableMailbox.send(Inbox, to(n, `w${index}`)))), (answer) => {
          const note = () => observed.isAccepted.set(`${n} w${index}`, answer)
          return Activity.make({ name: `note ${index}`, execute: Effect.andThen(Effect.sync(note), pause(2_500)) })
        }),
      { discard: true }
    )
  )
  const engine = DgenWorkflow.layer({ leaseTimeout: "3 seconds", maxCachedRuns, maxLostRuns: 100 })
  return Layer.launch(Layer.merge(chat, relay).pipe(Layer.provide(engine), Layer.provide(tenant))).pipe(
    Effect.retry(retryOnBackendError)
  )
}

const inProcess = <E>(effect: Effect.Effect<unknown, E, Tenant.Tenant>) =>
  effect.pipe(Effect.provide(tenant), Effect.retry(retryOnBackendError))

/** After a crash, a sender begins again with its first value. */
export const send = (observed: Observations, n: number, sender: "a" | "b") =>
  inProcess(Effect.forEach(range(VALUES_PER_SENDER), (index) => {
    const options = to(n, `${sender}${index}`)
    const sent = sender === "a"
      ? DurableMailbox.send(Inbox, options)
      : Tenant.transact(DurableMailbox.sendTx(Inbox, options))
    return Effect.map(
      Effect.andThen(pause(3_000), isAccepted(sent)),
      (answer) => observed.isAccepted.set(`${n} ${options.value}`, answer)
    )
  }))

export const startAndInterrupt = (n: number) =>
  inProcess(Effect.gen(function*() {
    yield* pause(2_000)
    const starts = Effect.all([DgenWorkflow.startTx(Chat, { n }), DgenWorkflow.startTx(Relay, { n })])
    const [{ executionId }] = yield* Tenant.transact(starts)
    if (n < RECEIVERS.length) return
    yield* Effect.andThen(pause(8_000), Tenant.transact(DgenWorkflow.interruptTx(Chat, executionId)))
  }))

// --- the law ---

type Detail = Effect.Success<ReturnType<typeof Admin.workflows.get>>

/** Returns the stored values in the order of their numbers. */
const listStored = ({ steps }: Detail): ReadonlyArray<string> => {
  const stored: Array<string> = []
  for (const { exit, name } of steps.items) {
    const number = /^DurableMailbox\/inbox\/(\d+)$/.exec(name)?.[1]
    if (number !== undefined && exit?.value?._tag === "Shown") stored[Number(number) - 1] = String(exit.value.value)
  }
  return stored
}

const checkExecution = (observed: Observations, n: number, detail: Detail): ReadonlyArray<string> => {
  const stored = listStored(detail)
  const listed = (detail.unsettled?.cutOff ?? []).flatMap(({ text }) => {
    const [, first, last = first] = /numbers (\d+)(?: to (\d+))?/.exec(text)!
    return stored.slice(Number(first) - 1, Number(last))
  })
  const steps = detail.steps.items.filter(({ isCutOff }) => !isCutOff)
  const recorded = new Set(steps.map(({ name }) => name))
  const problems: Array<string> = []
  if (!["succeeded", "interrupted"].includes(detail.status)) problems.push(`it is ${detail.status}`)
  if ((detail.mailboxes[0]?.sent ?? 0) !== stored.length) problems.push(`its counter differs from ${stored}`)
  const hasBegun = steps.some(({ kind }) => kind !== "deferred")
  if (n % RECEIVERS.length === RECEIVERS.length - 1 && hasBegun && listed.length > 0) {
    problems.push(`it lists ${listed} in spite of its mask and its close`)
  }
  for (const sender of SENDERS) {
    const values = range(VALUES_PER_SENDER).map((index) => `${sender}${index}`)
    const accepted = values.filter((value) => observed.isAccepted.get(`${n} ${value}`) !== false)
    const found = stored.filter((value) => value.startsWith(sender))
    if (`${found}` !== `${accepted}`) problems.push(`it has accepted ${accepted}, but has stored ${found}`)
  }
  for (const value of stored) {
    const steps = [...observed.steps.get(`${n} ${value}`) ?? []]
    // A step that has begun and was cancelled has no result, so its value must be listed.
    const fates = [...steps.filter((name) => recorded.has(name)), ...listed.filter((each) => each === value)]
    if (fates.length !== 1 || steps.length > 1) problems.push(`${value} has begun [${steps}], and ended as [${fates}]`)
  }
  return problems.map((problem) => `chat ${n}: ${problem}`)
}

/** Stops the faults, waits until every execution has ended, and returns the violations of the law. */
export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    const unfinished = Effect.map(
      Tenant.transact(Admin.workflows.list()),
      ({ items }) => items.filter(({ status }) => status === "running" || status === "suspended")
    )
    for (let steps = 0; steps < MAX_SETTLE_STEPS && (yield* unfinished).length > 0; steps++) {
      yield* Effect.sleep("10 seconds")
    }
    const problems = yield* Effect.forEach(EXECUTIONS, (n) =>
      Effect.map(
        Tenant.transact(Admin.workflows.get("Chat", String(n), { limit: 200 })),
        (detail) => checkExecution(observed, n, detail)
      ))
    return problems.flat()
  }).pipe(Effect.provide(tenant), (check) => Effect.andThen(world.stopFaults, check))
