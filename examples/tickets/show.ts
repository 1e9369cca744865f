/** One server per show. It decides who gets a seat, so no seat is sold twice. */
import { Config, Effect, Schema } from "effect"
import { DgenServer, DgenWorkflow } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { order } from "./order.ts"

export const SEATS = 1_000

const HOLD_TIME = Effect.runSync(Config.Duration("HOLD_TIME").pipe(Config.withDefault("30 seconds" as const)))

export const Booking = Schema.Struct({
  id: Schema.String,
  user: Schema.String,
  seats: Schema.UniqueArray(Schema.Int.check(Schema.isBetween({ minimum: 1, maximum: SEATS })))
    .check(Schema.isBetweenLength(1, 10)),
  status: Schema.Literals(["held", "paying", "sold"])
})

export class SeatTaken extends Schema.TaggedError<SeatTaken>()("SeatTaken", {}) {}
export class NotHeld extends Schema.TaggedError<NotHeld>()("NotHeld", {}) {}
export class NotPaid extends Schema.TaggedError<NotPaid>()("NotPaid", { reason: Schema.String }) {}

/** The provider's token for a card. */
const Card = Schema.String.check(Schema.isPattern(/^\w{1,100}$/))

export const Checkout = Workflow.make("Checkout", {
  payload: { show: Schema.String, id: Schema.String, card: Card },
  error: Schema.Union([NotPaid, DgenWorkflow.NoAnswer]),
  idempotencyKey: ({ id, show }) => `${show}/${id}`
})

const { id, seats, user } = Booking.fields

export class Show extends DgenServer.Service<Show>()("Show", {
  hosted: true,
  tuid: Schema.Tuple([Schema.String]),
  state: Schema.Array(Booking),
  messages: {
    Hold: DgenServer.call({ payload: { user, seats }, success: id, error: SeatTaken }),
    Expire: DgenServer.cast({ payload: { id } }),
    Buy: DgenServer.call({ payload: { user, id, card: Card }, error: NotHeld }),
    Settle: DgenServer.cast({ payload: DgenWorkflow.Ended(Checkout) })
  }
}) {}

export const show = Show.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Hold: Effect.fnUntraced(function*({ seats, user }, bookings, { id }) {
      if (bookings.some((other) => other.seats.some((seat) => seats.includes(seat)))) return yield* new SeatTaken()
      yield* Show.castLaterSelfTx("Expire", { id }, { id, delay: HOLD_TIME })
      return DgenServer.reply(id, [...bookings, { id, user, seats, status: "held" }])
    }),
    Expire: ({ id }, bookings) => DgenServer.noReply(bookings.filter((booking) => booking.id !== id)),
    // The commit that starts the payment also cancels the expiry, so no buyer is charged for a hold that has expired.
    Buy: Effect.fnUntraced(function*({ card, id, user }, bookings, { tuid: [show] }) {
      const index = bookings.findIndex((booking) => booking.id === id)
      const booking = bookings[index]
      if (booking?.user !== user || booking.status !== "held") return yield* new NotHeld()
      yield* Show.cancelTimerSelfTx(id)
      yield* order.callTx("Open", { seats: booking.seats }, { tuid: [user, show, id] })
      const onEnd = Show.continuation("Settle", { tuid: [show] })
      yield* DgenWorkflow.startTx(Checkout, { show, id, card }, { onEnd })
      return DgenServer.reply(undefined, bookings.with(index, { ...booking, status: "paying" }))
    }),
    // This message arrives however the checkout ends. One that has not succeeded has cancelled its charge, unless an
    // operator has removed it or given that up.
    Settle: Effect.fnUntraced(function*({ key, outcome }, bookings, { tuid: [show] }) {
      const index = bookings.findIndex(({ id }) => key === `${show}/${id}`)
      const booking = bookings[index]
      if (booking?.status !== "paying") return DgenServer.noReply(bookings)
      const paid = outcome._tag === "Succeeded"
      yield* order.callTx("Close", { paid }, { tuid: [booking.user, show, booking.id] })
      return DgenServer.noReply(
        paid ? bookings.with(index, { ...booking, status: "sold" }) : bookings.toSpliced(index, 1)
      )
    })
  }
})
