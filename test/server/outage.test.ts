/** Checks that a store outage during a batch is not counted as a failed delivery attempt. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema } from "effect"
import { Backend, BackendError, DgenServer, Tenant } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"

class Attempts extends DgenServer.Service<Attempts>()("Attempts", {
  state: Schema.Array(Schema.Int),
  messages: { Note: DgenServer.cast() }
}) {}

const tooOld = new BackendError.BackendError({ reason: new BackendError.TransactionTooOld({ message: "no response" }) })

it.live("a store outage that outlasts the transaction's retries does not count as a delivery attempt", () =>
  Simulation.run({ seed: 1 }, () =>
    Effect.gen(function*() {
      const backend = yield* Backend.Backend
      let phase: "before" | "down" | "recovered" = "before"
      const withOutage = <A, E>(step: Effect.Effect<A, E>) =>
        Effect.suspend((): Effect.Effect<A, E | BackendError.BackendError> =>
          phase === "down" ? Effect.delay(Effect.fail(tooOld), "5 seconds") : step
        )
      const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
        ...driver,
        get: (key) => withOutage(driver.get(key)),
        commit: (request, accepted) => withOutage(driver.commit(request, accepted))
      }))
      const behaviour = Attempts.behaviour({
        init: Effect.succeed([]),
        handlers: {
          Note: (_, attempts, { attempt }) => {
            if (phase === "before") phase = "down"
            return DgenServer.noReply([...attempts, attempt])
          }
        }
      })
      // The outage ends when the consumer logs that its transaction has failed.
      const logger = Logger.make(() => void (phase = "recovered"))
      yield* Effect.gen(function*() {
        const server = yield* Attempts.start(behaviour, { tuid: ["one"], deadLetterThreshold: 1 })
        yield* server.cast("Note")
        yield* Effect.sleep("2 minutes")
        assert.deepStrictEqual(yield* server.state, [1])
      }).pipe(
        Effect.scoped,
        Effect.provide([
          Layer.provide(Tenant.layer(["outage"]), Layer.succeed(Backend.Backend, { ...backend, begin })),
          Logger.layer([logger])
        ])
      )
    })))
