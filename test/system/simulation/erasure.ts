/** Workload that purges a customer while hosts are running that customer's messages and actions. */
import { Effect, Layer, Random } from "effect"
import { Tenant } from "effect-dgen"
import type { World } from "../../../src/testing/Simulation.ts"
import { layerTickets, rowsContaining, Ticket } from "../../server/api/tickets.ts"
import { retryOnBackendError } from "./retry.ts"

export const ERASED = "customer-ada"
export const KEPT = "customer-bob"

const TICKETS = [0, 1, 2]

export const makeObservations = () => ({
  isPurged: false,
  /** The erased customer's durable actions that started after the purge. */
  lateActions: [] as Array<string>,
  /** The acknowledged comments of the other customer. */
  kept: [] as Array<string>
})

type Observations = ReturnType<typeof makeObservations>

const tenant = Tenant.layer(["tickets"])

export const host = (observed: Observations) => {
  const pay = (text: string) => {
    if (observed.isPurged && text.includes(ERASED)) observed.lateActions.push(text)
    return text.startsWith("fail") ? Effect.fail(text) : Effect.sleep("20 seconds")
  }
  return Layer.launch(layerTickets({ pay }).pipe(Layer.provide(tenant)))
}

export const send = (observed: Observations, customer: string) =>
  Effect.forEach(
    TICKETS,
    Effect.fnUntraced(function*(number) {
      const ticket = yield* Ticket.client({ tuid: [customer, number] })
      const text = `${customer} ${number}`
      const retried = <A, E>(effect: Effect.Effect<A, E>) =>
        Effect.retry(effect, { schedule: retryOnBackendError.schedule })
      yield* retried(ticket.call("Comment", text, { idempotencyKey: "comment" }))
      if (customer === KEPT) observed.kept.push(text)
      yield* retried(ticket.cast("Crash", text))
      yield* retried(ticket.emit(text))
      yield* retried(ticket.call("Refund", [`fail ${text}`, ...Array(8).fill(text)], { idempotencyKey: "refund" }))
    }),
    { concurrency: "unbounded" }
  ).pipe(Effect.provide(tenant))

export const purge = (observed: Observations) =>
  Effect.gen(function*() {
    yield* Effect.sleep(30_000 + (yield* Random.next) * 30_000)
    // A kill leaves entries in the expiry index, which the purge must find without their server.
    yield* Effect.retry(Effect.flatMap(Ticket.client({ tuid: [ERASED, 0] }), ({ kill }) => kill), retryOnBackendError)
    yield* Effect.retry(Ticket.purge({ prefix: [ERASED] }), retryOnBackendError)
    observed.isPurged = true
  }).pipe(Effect.provide(tenant))

export const settle = (world: World) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* Effect.sleep("4 minutes")
    const states = yield* Effect.forEach(
      TICKETS,
      (number) => Effect.flatMap(Ticket.client({ tuid: [KEPT, number] }), ({ state }) => state)
    )
    // The replies to a process that has crashed are deleted much later, with its other keys.
    const left = (yield* rowsContaining(ERASED)).filter((key) => !key.includes("\x02reply\0"))
    return { left, comments: states.flatMap((state) => state ?? []) }
  }).pipe(Effect.provide(tenant))

/** Returns the violated invariants. Each of the two hosts may have claimed one action of a server before the purge. */
export const check = (observed: Observations, { comments, left }: Effect.Success<ReturnType<typeof settle>>) => [
  ...left.map((key) => `the row ${JSON.stringify(key)} of a purged server remained`),
  ...[...Map.groupBy(observed.lateActions, (text) => text)].flatMap(([text, starts]) =>
    starts.length > 2 ? [`${starts.length} actions "${text}" started after the purge`] : []
  ),
  ...observed.kept.filter((text) => !comments.includes(text)).map((text) => `the comment "${text}" was lost`)
]
