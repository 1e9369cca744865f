/** Tests what is listed if one `withCompensation` is around several activities, and a later one fails. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, DgenWorkflow } from "effect-dgen"
import { Activity } from "effect/workflow"
import { failOnce } from "./controlled.ts"
import { deploy, detailAfter, startAsFirstRelease, test } from "./deploys.ts"
import { concurrently, Flow, inOrder, note, start } from "./observe.ts"
import { type Body, step } from "./support.ts"

type Log = Array<string>

const guarded = (...parts: Array<Body>): Body =>
  Flow.withCompensation(inOrder(...parts), () => Effect.asVoid(Effect.orDie(step([], "undo"))))

/** An activity that derives a key, and adds it to `sent`. */
const book = (sent: Log, name: string, key = name): Body =>
  step([], name, Effect.flatMap(DgenWorkflow.idempotencyKey(key), (derived) => note(sent, derived)))

/** The function derives a key, and then runs `before` and an activity that sends the key. */
const bookWithKey = (sent: Log, key: string, before: Body = Effect.succeed("")): Body =>
  Effect.flatMap(DgenWorkflow.idempotencyKey(key), (derived) => inOrder(before, step([], "hotel", note(sent, derived))))

const quote = step([], "quote")

const TRIPS: Record<string, readonly [listed: ReadonlyArray<string>, trip: (sent: Log, flight: Body) => Body]> = {
  "an activity with a key": [["hotel"], (sent, flight) => guarded(quote, book(sent, "hotel"), flight)],
  "an activity with a key of another name": [["hotel"], (sent, flight) => guarded(book(sent, "hotel", "room"), flight)],
  "a parallel activity": [["hotel"], (sent, flight) => guarded(concurrently(book(sent, "hotel"), flight))],
  "a transaction": [
    ["take"],
    (_, flight) => guarded(Effect.as(DgenWorkflow.activityTx({ name: "take", execute: Effect.void }), ""), flight)
  ],
  "an activity after the function has derived a key": [
    ["hotel"],
    (sent, flight) => guarded(quote, bookWithKey(sent, "room"), flight)
  ],
  "the activity after which the function has named its key": [
    ["hotel"],
    (sent, flight) => guarded(bookWithKey(sent, "hotel", quote), flight)
  ],
  "a lookup": [[], (_, flight) => guarded(quote, flight)],
  "a lookup after the function has derived the key of the failing activity": [
    [],
    (_, flight) => guarded(DgenWorkflow.idempotencyKey("flight"), quote, flight)
  ],
  "an activity with its own compensation": [[], (sent, flight) => guarded(guarded(book(sent, "hotel")), flight)]
}

const soldOut = step([], "flight", Effect.delay(Effect.fail("sold out"), 100))

const listed = Effect.map(detailAfter("1 minute"), ({ unsettled }) => unsettled?.cutOff ?? [])

for (const [work, [expected, trip]] of Object.entries(TRIPS)) {
  for (const isReplayed of [false, true]) {
    const verdict = `${expected.length > 0 ? "lists" : "does not list"} ${work}${isReplayed ? ", after a replay" : ""}`
    test(`a failure under one withCompensation ${verdict}`, function*() {
      const sent: Log = []
      yield* deploy(trip(sent, isReplayed ? Effect.delay(soldOut, "5 seconds") : soldOut))
      const items = yield* Effect.andThen(start(), listed)
      assert.deepStrictEqual(items.map(({ name }) => name), expected)
      for (const { text } of items) for (const key of sent) assert.include(text, key)
    })
  }
}

test("the problem and the log say how to avoid the entry", function*(logs) {
  yield* Effect.all([deploy(guarded(book([], "hotel"), soldOut)), start(), listed])
  const advice = /the activity "hotel".*Use one withCompensation for each activity/
  assert.match((yield* Admin.tenants.problems()).items[0]!.error!, advice)
  assert.match(logs.join("\n"), advice)
})

test("nothing is listed once a second attempt of the whole effect has succeeded", function*() {
  yield* deploy(Activity.retry(guarded(book([], "hotel"), step([], "flight", failOnce())), { times: 1 }))
  assert.deepStrictEqual(yield* Effect.andThen(start(), listed), [])
})

test("an execution that release 0.1 has started is not listed", function*() {
  yield* Effect.andThen(startAsFirstRelease, deploy(guarded(book([], "hotel"), soldOut)))
  assert.deepStrictEqual(yield* listed, [])
})
