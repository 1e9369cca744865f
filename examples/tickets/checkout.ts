/** The checkout workflow. It charges the card, waits for the provider's webhook, and tells the show the result. */
import { Config, Effect, Schedule, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { HttpBody, HttpClient } from "effect/http"
import { Activity, DurableDeferred } from "effect/workflow"
import { Checkout, Show } from "./show.ts"

/** Whether the card was charged. The webhook completes it. */
export const Paid = DurableDeferred.make("paid", { success: Schema.Boolean })

/** A failed request may have taken effect, so it is repeated until it succeeds. The provider deduplicates it by its `id`. */
const callProvider = (name: "charge" | "cancel", body: object) =>
  Activity.make({
    name,
    error: Schema.Literal("unavailable"),
    execute: Effect.gen(function*() {
      const http = HttpClient.filterStatusOk(yield* HttpClient.HttpClient)
      yield* http.post(`${yield* Config.String("PROVIDER_URL")}/${name}`, { body: HttpBody.jsonUnsafe(body) })
    }).pipe(Effect.timeout("10 seconds"), Effect.mapError(() => "unavailable" as const))
  }).pipe(
    Activity.retry({ schedule: Schedule.min([Schedule.exponential("100 millis"), Schedule.spaced("2 seconds")]) }),
    Effect.orDie
  )

export const CheckoutWorker = Checkout.toLayer(Effect.fnUntraced(function*({ card, id, show }) {
  yield* callProvider("charge", { id: `${show}/${id}`, card, token: yield* DurableDeferred.token(Paid) })
  const paid = yield* Effect.timeoutOrElse(DurableDeferred.await(Paid), {
    duration: "10 minutes",
    orElse: () => Effect.as(callProvider("cancel", { id: `${show}/${id}` }), false)
  })
  yield* DgenWorkflow.activityTx({ name: "settle", execute: Show.castTx("Settle", { id, paid }, { tuid: [show] }) })
}))
