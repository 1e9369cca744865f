/** Tests the time that a timer's handler sees if its batch gets a snapshot late, as after a freeze of the process. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Layer, Schema } from "effect"
import { Admin, Backend, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { itVirtual } from "../../../support/itVirtual.ts"

class Offer extends DgenServer.Service<Offer>()("Offer", {
  hosted: true,
  state: Schema.Array(Schema.Number),
  messages: { RecordTime: DgenServer.cast() }
}) {}

const behaviour = Offer.behaviour({
  init: Effect.succeed([]),
  handlers: {
    RecordTime: (_, times) => Effect.map(Clock.currentTimeMillis, (now) => DgenServer.noReply([...times, now]))
  }
})

/** A store that takes its snapshot at the first read. `freeze.millis` delays the next one that begins with a `get`. */
const lateSnapshots = (backend: Backend.Backend["Service"], freeze: { millis: number }) =>
  Layer.succeed(Backend.Backend, {
    ...backend,
    begin: Effect.gen(function*(): Effect.fn.Return<Backend.DriverTransaction> {
      let delayMillis = 0
      let opened: Backend.DriverTransaction | undefined
      const open = yield* Effect.cached(Effect.gen(function*() {
        yield* Effect.sleep(delayMillis)
        opened = yield* backend.begin
        return opened
      }))
      return {
        readVersion: Effect.flatMap(open, (driver) => driver.readVersion),
        get: (key) => {
          delayMillis += freeze.millis
          freeze.millis = 0
          return Effect.flatMap(open, (driver) => driver.get(key))
        },
        getRange: (...args) => Effect.flatMap(open, (driver) => driver.getRange(...args)),
        commit: (...args) => Effect.flatMap(open, (driver) => driver.commit(...args)),
        close: () => opened?.close()
      }
    })
  })

const removeCast = Tenant.transact(
  Effect.flatMap(
    Admin.servers.queue("Offer", ["a"]),
    ({ items }) => Admin.messages.remove("Offer", ["a"], items[0]!.id)
  )
)

for (const place of ["first", "second"]) {
  itVirtual(
    `the handler of a timer that fires after a batch has begun sees no time before the due time (${place} in the batch)`,
    () =>
      Effect.gen(function*() {
        const freeze = { millis: 0 }
        const tenant = Layer.provide(Tenant.layer(["offers"]), lateSnapshots(yield* Backend.Backend, freeze))
        yield* Layer.build(Layer.provide(Offer.layerHost(behaviour), tenant))
        const offer = yield* Offer.client({ tuid: ["a"] })
        const dueMillis = (yield* Clock.currentTimeMillis) + 1_000
        yield* offer.castLater("RecordTime", { delay: 1_000 })
        yield* Effect.sleep(100)
        freeze.millis = 2_000
        yield* offer.cast("RecordTime")
        if (place === "first") yield* Effect.delay(removeCast, 100)
        yield* Effect.sleep("5 seconds")
        const times = (yield* offer.state)!
        if (place === "second") assert.isBelow(times[0]!, dueMillis)
        assert.isAtLeast(times.at(-1)!, dueMillis)
      }).pipe(Effect.scoped, Effect.provide(Layer.provideMerge(Tenant.layer(["offers"]), MemoryBackend.layer)))
  )
}
