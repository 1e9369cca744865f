/** Executions that wait for a server, a mailbox, a child and a place, and a rollout whose children partly fail. */
import { Array, Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, DurableMailbox, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { until } from "../../support/until.ts"
import { untilStatus } from "./workflowFixture.ts"

const define = <const Name extends string>(name: Name) =>
  Workflow.make(name, { payload: { key: Schema.String }, error: Schema.String, idempotencyKey: ({ key }) => key })

const start = (workflow: ReturnType<typeof define<any>>, key: string) =>
  Tenant.transact(DgenWorkflow.startTx(workflow, { key }))

const serve = <E, R>(workers: Layer.Layer<never, E, R>) =>
  Layer.build(Layer.provide(workers, DgenWorkflow.layer({ shutdownGrace: 0 })))

class Seats extends DgenServer.Service<Seats>()("Seats", {
  hosted: true,
  tuid: Schema.Tuple([Schema.String]),
  state: Schema.Null,
  messages: { Take: DgenServer.call({ payload: Schema.String }) }
}) {}

/** The handler crashes for the booking `BK-1042`, and defers its reply to the others. */
const seatHost = Seats.layerHost(
  Seats.behaviour({
    init: Effect.succeed(null),
    handlers: {
      Take: (booking) =>
        booking === "BK-1042" ? Effect.die(new TypeError("the seat map has no row K")) : DgenServer.noReply(null)
    }
  }),
  { deadLetterThreshold: 1, shutdownGrace: 0 }
)

const Booking = define("Booking")

/** The call of `BK-1042` becomes a dead letter, and the server holds that of `BK-1043`. */
export const seedBookings = Effect.gen(function*() {
  const worker = Booking.toLayer(({ key: payload }) =>
    Effect.orDie(
      DgenWorkflow.call({
        name: "take a seat",
        server: Seats,
        tuid: ["hamlet"],
        message: "Take",
        payload,
        timeout: "1 hour"
      })
    )
  )
  yield* serve(Layer.merge(worker, seatHost))
  for (const [key, waitsFor] of [["BK-1043", "replyTo"], ["BK-1042", "requeue"]] as const) {
    yield* start(Booking, key)
    yield* until(
      Tenant.transact(Admin.workflows.get("Booking", key)),
      ({ waits }) => waits[0]?.call?.waitsFor === waitsFor
    )
  }
})

const Approvals = DurableMailbox.make("approvals", { payload: Schema.String, idempotencyKey: String })

const Deploy = define("Deploy").annotate(DgenWorkflow.Limits, {
  concurrencyKey: () => "production",
  maxInProgressPerConcurrencyKey: 1
})

/** `v41` has the only place, and waits for its second approval. `v42` waits for that place. */
export const seedDeploys = Effect.gen(function*() {
  yield* serve(
    Deploy.toLayer(() => Effect.andThen(DurableMailbox.take(Approvals), Effect.asVoid(DurableMailbox.take(Approvals))))
  )
  yield* start(Deploy, "v41")
  yield* Tenant.transact(DurableMailbox.sendTx(Approvals, { workflow: Deploy, key: "v41", value: "ada" }))
  yield* until(Tenant.transact(Admin.workflows.get("Deploy", "v41")), ({ waits }) => waits[0]?.mailbox?.number === 2)
  yield* start(Deploy, "v42")
})

const [Rollout, Flash] = [define("Rollout"), define("Flash")]

/** Flashes `count` devices, of which every hundredth from `device-7` on fails, and `device-0` hangs. */
export const seedRollout = Effect.fnUntraced(function*(count: number) {
  const flash = (key: string) =>
    key === "device-0" ? Effect.never : /-(\d*0)?7$/.test(key) ? Effect.fail(`${key} has no space left`) : Effect.void
  const flashAll = Effect.forEach(
    Array.range(0, count - 1),
    (n) => Effect.ignore(Flash.execute({ key: `device-${n}` })),
    {
      concurrency: 200,
      discard: true
    }
  )
  yield* serve(Layer.merge(
    Rollout.toLayer(() => Effect.andThen(Activity.make({ name: "sign", execute: Effect.void }), flashAll)),
    Flash.toLayer(({ key }) => Activity.make({ name: "flash", error: Schema.String, execute: flash(key) }))
  ))
  yield* start(Rollout, "firmware-7.2")
  yield* until(
    Tenant.transact(Admin.workflows.types({ workflow: "Flash" })),
    ({ items: [row] }) => row !== undefined && row.counts.succeeded + row.counts.failed === count - 1
  )
  yield* until(
    Tenant.transact(Admin.workflows.get("Rollout", "firmware-7.2", { limit: 1 })),
    ({ waits }) => waits.length === 1
  )
})

const Trip = define("Trip")

/** The booking of a flight fails while that of a hotel is in progress. */
export const seedTrip = Effect.gen(function*() {
  const soldOut = Effect.andThen(Effect.sleep(50), Effect.fail("sold out"))
  const hotel = Activity.make({ name: "book the hotel", execute: Effect.never })
  const flight = Activity.make({ name: "book the flight", error: Schema.String, execute: soldOut })
  yield* serve(Trip.toLayer(() => Effect.all([hotel, flight], { concurrency: 2, discard: true })))
  yield* Effect.andThen(start(Trip, "lisbon"), untilStatus("Trip", "lisbon", "failed"))
})
