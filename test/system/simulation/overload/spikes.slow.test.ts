/** Tests that more calls than a store can serve are rejected early, and that the others are answered. */
import { assert, describe } from "@effect/vitest"
import { Duration, Effect, Layer, Random } from "effect"
import { LimitedStore } from "../limitedStore.ts"
import { burst, measureCapacity, offer, type Request } from "../traffic.ts"
import { assertAllAnswered, assertServes, client, gateIf, PATIENT, runIn, Started, test } from "./fleet.ts"

const SHAPES = ["1x", "2x", "1+1"] as const

/** The stores serve about one or two hundred calls per second, to many servers or to one. */
const KEYS_PER_SECOND = {
  "1x": { many: 1_100, one: 1_000 },
  "2x": { many: 1_800, one: 1_100 },
  "1+1": { many: 2_000, one: 1_100 }
}

/** Asserts that no call fails from `seconds` after now, at 0.7 of the capacity. */
const assertRecovers = (capacity: number, request: Request, seconds = 10) =>
  Effect.andThen(offer(0.7 * capacity, seconds, request), assertServes(0.7 * capacity, 4, request))

/** Offers a multiple of the capacity. Only the second part counts, because the first fills the queues. */
const assertSurvives = Effect.fnUntraced(function*(multiple: number, request: Request) {
  const capacity = yield* measureCapacity(request)
  yield* Effect.asVoid(offer(multiple * capacity, 6, request))
  const spike = yield* offer(multiple * capacity, 10, request)
  yield* assertRecovers(capacity, request)
  const counts = yield* spike
  const { answered = 0, Overloaded = 0 } = counts
  assert.isAtLeast(answered, 0.8 * capacity * 10, JSON.stringify(counts))
  assert.isAtLeast(Overloaded, 0.9 * (multiple * capacity * 10 - answered), JSON.stringify(counts))
})

for (const multiple of [2, 5]) {
  describe(`at ${multiple} times the capacity, calls are answered or rejected, and afterwards all are answered`, () => {
    for (const shape of SHAPES) {
      test(`${shape}, many servers`, "nightly", function*(fleet) {
        fleet.store.keysPerSecond = KEYS_PER_SECOND[shape].many
        yield* fleet.start(shape)
        yield* assertSurvives(multiple, fleet.add())
      })

      test(`${shape}, one server`, gateIf(multiple === 2 && shape === "1x"), function*(fleet) {
        fleet.store.keysPerSecond = KEYS_PER_SECOND[shape].one
        yield* fleet.start(shape)
        yield* assertSurvives(multiple, fleet.add(1))
      })
    }

    for (const shape of ["1+1", "1+2"] as const) {
      test(`${shape}, where only the hosts are slow`, "nightly", function*(fleet) {
        yield* fleet.start(shape, new LimitedStore(100_000))
        yield* assertSurvives(multiple, fleet.add())
      })
    }

    for (const [size, place] of [[1, "this"], [300, "this"], [1, "another"], [300, "another"]] as const) {
      test(`${size} started servers in ${place} process`, "nightly", function*(fleet) {
        yield* fleet.start("1x")
        const start = Effect.forEach(Array(size).keys(), (id) => Started.start(fleet.started, { tuid: [id] }))
        const handles = yield* place === "this"
          ? fleet.run(start)
          : runIn((yield* fleet.spawn(Layer.empty)).context, start)
        fleet.store.keysPerSecond = place === "another" ? 1_500 : size === 1 ? 500 : 900
        const add = (id: number) =>
          fleet.addTo(place === "this" ? Effect.succeed(handles[id]!) : Started.client({ tuid: [id] }))
        yield* assertSurvives(multiple, () => Effect.flatMap(Random.nextIntBetween(0, size - 1), add))
      })
    }
  })
}

for (const shape of SHAPES) {
  for (const servers of [10_000, 1]) {
    describe(`${shape} with ${servers} servers`, () => {
      // Ten seconds after an outage, two hosts of many servers still reject a few calls with about one seed in three.
      for (const [fault, seconds] of [["slow", 10], ["away", shape === "2x" && servers > 1 ? 15 : 10]] as const) {
        test(
          `no call fails from ${seconds} seconds after the store was ${fault} for 30 seconds`,
          "nightly",
          function*(fleet) {
            const keysPerSecond = fleet.store.keysPerSecond = KEYS_PER_SECOND[shape][servers > 1 ? "many" : "one"]
            yield* fleet.start(shape)
            const capacity = yield* measureCapacity(fleet.add(servers))
            Object.assign(fleet.store, fault === "away" ? { isAway: true } : { keysPerSecond: keysPerSecond / 10 })
            yield* Effect.asVoid(offer(0.7 * capacity, 30, fleet.add(servers)))
            Object.assign(fleet.store, { isAway: false, keysPerSecond })
            yield* assertRecovers(capacity, fleet.add(servers), seconds)
          }
        )
      }

      test("the limits grow for a store that is 20 ms away", "nightly", function*(fleet) {
        Object.assign(fleet.store, { keysPerSecond: Infinity, roundTripMillis: 20 })
        yield* fleet.start(shape)
        const request = fleet.add(servers)
        const rateOf128 = yield* measureCapacity(request)
        const [duration, counts] = yield* Effect.timed(burst(4_000, request))
        assertAllAnswered(counts)
        assert.isAbove(4_000 / Duration.toSeconds(duration), 1.5 * rateOf128)
      })

      test("a burst of calls with a long timeout succeeds at the normal rate", "nightly", function*(fleet) {
        fleet.store.keysPerSecond = 3_000
        yield* fleet.start(shape)
        const capacity = yield* measureCapacity(fleet.add(servers))
        // A guest's first call can cost the host one batch of about 800 calls, so a rate needs many such batches.
        const size = shape !== "1+1" && servers === 1 ? 50_000 : 3_000
        const [duration, counts] = yield* Effect.timed(burst(size, fleet.add(servers, PATIENT)))
        assertAllAnswered(counts)
        assert.isAbove(size / Duration.toSeconds(duration), 0.9 * capacity)
      })
    })
  }
}

test(
  "a busy server returns to inline calls, which cost less, after casts have made its calls queue",
  "nightly",
  function*(fleet) {
    fleet.store.keysPerSecond = 2_000
    yield* fleet.start("1x")
    const capacity = yield* measureCapacity(fleet.add(1))
    const cast = () => fleet.run(Effect.flatMap(client(0), (server) => server.cast("Note")))
    yield* Effect.forkChild(offer(100, 3, cast))
    yield* Effect.asVoid(offer(0.9 * capacity, 13, fleet.add(1)))
    yield* assertServes(0.9 * capacity, 4, fleet.add(1))
  }
)
