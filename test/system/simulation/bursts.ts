/**
 * Workload for the paths that only load reaches: speculative reads, batches of inline and queued messages, their
 * look-aheads, and time slices. Several processes send bursts of calls, casts and priority calls to the same counters. A quiet period lets
 * one process speculate, and the next burst of another process makes its speculation wrong.
 */
import { Effect, Exit, Layer, Random, Schema } from "effect"
import { DgenServer, Tenant, Transaction, type Tuple } from "effect-dgen"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const parts = {
  state: Schema.Int,
  messages: {
    Next: DgenServer.call({ payload: Schema.String, success: Schema.Int }),
    Add: DgenServer.cast({ payload: Schema.String }),
    /** `Peek` and `Refuse` write nothing, so only the validation of a speculative read keeps them from being stale. */
    Peek: DgenServer.call({ success: Schema.Int }),
    Refuse: DgenServer.call({ success: Schema.Int, error: Schema.Int }),
    Expire: DgenServer.cast()
  }
}

class Started extends DgenServer.Service<Started>()("Started", parts) {}
class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...parts, hosted: true }) {}

type Client = Pick<Effect.Success<ReturnType<typeof Hosted.hosted>>, "call" | "cast" | "state">
type PriorityClient = Client & Partial<Pick<Effect.Success<ReturnType<typeof Hosted.hosted>>, "priorityCall">>

const COUNTER_COUNT = 2
const BURSTS = 6

/** What the senders know about one counter. */
const makeCounter = () => ({
  sent: 0,
  /** The highest value that any sender has received. */
  highest: 0,
  acknowledged: new Set<string>(),
  replies: new Set<number>()
})

export const makeObservations = () => ({
  counters: Array.from({ length: COUNTER_COUNT }, makeCounter),
  problems: [] as Array<string>,
  priorityReplies: 0,
  /** The number of increments that each transaction attempt has handled, by process. */
  batchSizes: new WeakMap<object, number>(),
  maxBatchSize: 0,
  /** The increments that a look-ahead has run. */
  lookedAhead: new Set<string>()
})

export type Observations = ReturnType<typeof makeObservations>

/** Number of keys and of timers that the increments of a counter use in turn. */
const SLOTS = 8

/** Only the increments of a burst read, because a call that reads validates its speculative reads early. */
const BURST = " in a burst"

export const hasKey = (id: string) => id.endsWith(`0${BURST}`) || id.endsWith(`5${BURST}`)

const idempotencyOf = (id: string) => hasKey(id) ? { idempotencyKey: id } : {}

/** Returns whether the key that an earlier increment wrote is right, and replaces that increment's timer. */
const checkSlot = Effect.fnUntraced(function*(count: number, tuid: Tuple.Tuple, isHosted: boolean) {
  const slot = count % SLOTS
  const stored = yield* Transaction.get([...tuid, slot])
  const timer = { tuid, id: `${slot}`, delay: "1 second" } as const
  yield* isHosted ? Hosted.castLaterTx("Expire", timer) : Started.castLaterTx("Expire", timer)
  return (stored && Number(Buffer.from(stored))) === (count < SLOTS ? undefined : count - SLOTS)
}, Effect.orDie)

const makeHandlers = (observed: Observations, isHosted: boolean) => {
  const increment = Effect.fnUntraced(function*(id: string, count: number, { tuid }: { tuid: Tuple.Tuple }) {
    const attempt = yield* CurrentAttempt
    const size = (observed.batchSizes.get(attempt) ?? 0) + 1
    observed.batchSizes.set(attempt, size)
    observed.maxBatchSize = Math.max(observed.maxBatchSize, size)
    if (attempt.isLookAhead) observed.lookedAhead.add(id)
    const isRight = !id.endsWith(BURST) || (yield* checkSlot(count, tuid, isHosted))
    yield* Transaction.set([...tuid, count % SLOTS], Buffer.from(`${count}`))
    // An increment that commits after a wrong read is reported as handled 100 times.
    yield* Transaction.add(["handled", id], isRight ? 1 : 100)
    return count + 1
  })
  type Arguments = Parameters<typeof increment>
  return {
    init: Effect.succeed(0),
    handlers: {
      Next: (...args: Arguments) => Effect.map(increment(...args), (next) => DgenServer.reply(next, next)),
      Add: (...args: Arguments) => Effect.map(increment(...args), (next) => DgenServer.noReply(next)),
      Expire: (_: unknown, count: number) => DgenServer.noReply(count),
      Peek: (_: unknown, count: number) => DgenServer.reply(count, count),
      Refuse: (_: unknown, count: number) => Effect.fail(count)
    }
  }
}

const tenant = Tenant.layer(["bursts"])

const OPERATIONS = ["Next", "Next", "Next", "Peek", "Refuse", "Add", "priority", "state"] as const

type Operation = (typeof OPERATIONS)[number]

const timeout = { timeout: "1 minute" } as const

const request = (client: PriorityClient, operation: Operation, id: string): Effect.Effect<unknown, unknown> => {
  switch (operation) {
    case "Next":
      return client.call("Next", id, { ...timeout, ...idempotencyOf(id) })
    case "Add":
      return client.cast("Add", id, idempotencyOf(id))
    case "Peek":
      return client.call("Peek", undefined, timeout)
    case "Refuse":
      return Effect.catchIf(client.call("Refuse", undefined, timeout), (e) => typeof e === "number", Effect.succeed)
    case "priority":
      return client.priorityCall?.("Next", id, timeout) ?? client.call("Next", id, timeout)
    case "state":
      return client.state
  }
}

/** Performs one operation, and checks its result against everything that ended before it began. */
const perform = (observed: Observations, index: number, client: PriorityClient, operation: Operation, suffix: string) =>
  Effect.gen(function*() {
    const counter = observed.counters[index]!
    const isIncrement = operation === "Next" || operation === "Add" || operation === "priority"
    const id = `${index}-${isIncrement ? ++counter.sent : "read"}${suffix}`
    // Priority calls and state reads may overtake queued casts. Other calls must see every acknowledged increment.
    const isOrdered = operation !== "priority" && operation !== "state"
    const minimum = Math.max(counter.highest, isOrdered ? counter.acknowledged.size : 0) + (isIncrement ? 1 : 0)
    const exit = yield* Effect.exit(request(client, operation, id))
    if (Exit.isFailure(exit)) return
    if (isIncrement) counter.acknowledged.add(id)
    const { value } = exit
    if (typeof value !== "number") return
    if (value < minimum || value > counter.sent) {
      observed.problems.push(`${operation} ${id} returned ${value}, outside ${minimum} to ${counter.sent}`)
    }
    if (isIncrement && counter.replies.has(value)) observed.problems.push(`two increments returned ${value}`)
    if (isIncrement) counter.replies.add(value)
    if (operation === "priority" && client.priorityCall !== undefined) observed.priorityReplies++
    counter.highest = Math.max(counter.highest, value)
  })

const sendBursts = Effect.fnUntraced(function*(observed: Observations, clients: ReadonlyArray<PriorityClient>) {
  for (let burst = 0; burst < BURSTS; burst++) {
    yield* Effect.sleep((yield* Random.next) * 1_500)
    const index = Math.floor((yield* Random.next) * COUNTER_COUNT)
    const send = (operations: ReadonlyArray<Operation>) =>
      Effect.flatMap(
        Random.next,
        (part) =>
          perform(
            observed,
            index,
            clients[index]!,
            operations[Math.floor(part * operations.length)]!,
            burst % 2 === 1 ? BURST : ""
          )
      )
    if (burst % 2 === 1) yield* Effect.replicateEffect(send(OPERATIONS), 24, { concurrency: 12 })
    else {
      // The first calls build a hit streak. The delays between the others give it time to become wrong.
      const call = send(["Next", "Peek", "Refuse"])
      yield* Effect.replicateEffect(call, 30)
      yield* Effect.replicateEffect(Effect.delay(call, 300), 4)
    }
  }
})

const tuids = Array.from({ length: COUNTER_COUNT }, (_, index) => ({ tuid: ["counter", index] }))

/** Runs the servers with the default options, and sends bursts to them unless `isIdle`. */
export const serve = (observed: Observations, isHosted: boolean, isIdle = false) =>
  Effect.gen(function*() {
    const handlers = makeHandlers(observed, isHosted)
    const clients: ReadonlyArray<PriorityClient> = isHosted
      ? yield* Effect.provide(
        Effect.forEach(tuids, (address) => Hosted.hosted(address)),
        yield* Layer.build(Layer.fresh(Hosted.layerHost(Hosted.behaviour(handlers))))
      )
      : yield* Effect.forEach(tuids, (address) => Started.start(Started.behaviour(handlers), address))
    if (!isIdle) yield* sendBursts(observed, clients)
    return yield* Effect.never
  }).pipe(Effect.scoped, Effect.retry(retryOnBackendError), Effect.provide(tenant))

const makeClients = (isHosted: boolean) =>
  Effect.forEach(
    tuids,
    (address): Effect.Effect<Client, unknown, Tenant.Tenant> =>
      isHosted ? Hosted.client(address) : Started.client(address)
  )

/** Runs a process that has only clients. */
export const send = (observed: Observations, isHosted: boolean) =>
  Effect.provide(Effect.flatMap(makeClients(isHosted), (clients) => sendBursts(observed, clients)), tenant)

/** Stops the faults, lets the remaining work finish, and returns the counters and how often each id was handled. */
export const settle = (world: World, observed: Observations, isHosted: boolean) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* world.spawn("last server", serve(observed, isHosted, true))
    yield* Effect.sleep("3 minutes")
    const counts = yield* Effect.forEach(yield* makeClients(isHosted), (client) => client.state)
    const rows = yield* Tenant.transact(Transaction.getRange(["handled"]))
    return { counts, handled: new Map(rows.map(({ key, value }) => [key[1] as string, value[0]!])) }
  }).pipe(Effect.provide(tenant))

/** Returns the violated invariants. */
export const check = (
  observed: Observations,
  { counts, handled }: Effect.Success<ReturnType<typeof settle>>
): ReadonlyArray<string> => {
  const problems = [...observed.problems]
  for (const [id, times] of handled) if (times !== 1) problems.push(`${id} was handled ${times} times`)
  for (const [index, { acknowledged }] of observed.counters.entries()) {
    for (const id of acknowledged) if (!handled.has(id)) problems.push(`${id} was acknowledged but lost`)
    const expected = [...handled.keys()].filter((id) => id.startsWith(`${index}-`)).length
    if ((counts[index] ?? 0) !== expected) problems.push(`counter ${index} is ${counts[index]}, not ${expected}`)
  }
  return problems
}
