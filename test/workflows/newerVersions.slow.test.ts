/** Tests activities that read what a newer version of the application has stored, as after a rollback. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Logger, Schedule, Schema, type Scope } from "effect"
import { Admin, DgenWorkflow, Jobs, StateCodec } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { Activity } from "effect/workflow"
import { itVirtual } from "../support/itVirtual.ts"
import { newerEvent, newerState } from "../support/newerVersion.ts"
import { untilTrue } from "../support/until.ts"
import { detailOf, Flow, inOrder, note, start, startFlow, undoable, untilStatus } from "./observe.ts"
import { withAndWithoutCache } from "./observe.ts"
import { type Body, step } from "./support.ts"

const Engine = DgenWorkflow.layer().pipe(Layer.provideMerge([DgenTest.layer({ strict: false }), Logger.layer([])]))

const test = (title: string, body: Effect.Effect<void, unknown, Layer.Success<typeof Engine> | Scope.Scope>) =>
  itVirtual(title, () => Effect.provide(Effect.scoped(body), Engine), "30 minutes")

describe("activities that read a newer version", () => {
  const success = Schema.String
  type Read = Effect.Effect<string, StateCodec.StateError>
  const declared = (execute: Read) => Activity.make({ name: "mail", success, error: StateCodec.StateError, execute })
  const undeclared = (read: Read) => Activity.make({ name: "mail", success, execute: Effect.orDie(read) })
  const activities: Record<string, readonly [make: (read: Read) => Body, error: Read]> = {
    "an activity that does not declare NewerVersion": [undeclared, Effect.fail(newerState)],
    "a retried activity that declares NewerVersion": [
      (read) => Effect.orDie(Activity.retry(declared(read), { schedule: Schedule.spaced("1 minute") })),
      Effect.fail(newerState)
    ],
    "an activityTx that reads a newer event": [
      (read) => DgenWorkflow.activityTx({ name: "mail", success, execute: Effect.orDie(read) }),
      Effect.die(newerEvent)
    ]
  }
  /** The number of runs of an activity that waits ten times. */
  const RUNS = 11

  for (const [activity, [make, error]] of Object.entries(activities)) {
    withAndWithoutCache(
      test,
      `${activity} stops its execution after ten waits, until new code is deployed`,
      (options) =>
        Effect.gen(function*() {
          const [log, steps] = [[] as Array<string>, [] as Array<string>]
          const body = (read: Read) => inOrder(undoable(steps, "charge"), make(Effect.andThen(note(log, "mail"), read)))
          yield* Effect.all([startFlow(body(error), options), start(), Effect.sleep("15 minutes")])
          assert.deepStrictEqual([(yield* detailOf()).status, log.length], ["stopped", RUNS])
          assert.match(JSON.stringify(yield* Admin.tenants.problems()), /mail.*10 times.*newer version/)
          yield* startFlow(body(Effect.succeed("sent")))
          assert.deepStrictEqual([yield* Flow.execute({ n: 1 }), steps], ["sent", ["charge"]])
        })
    )
  }

  test(
    "restarts between the waits for a newer version do not reset their count",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* start()
      for (let runs = 1; runs <= RUNS; runs++) {
        const process = yield* startFlow(undeclared(Effect.andThen(note(log, "mail"), Effect.fail(newerState))))
        yield* untilTrue(() => log.length === runs)
        yield* Effect.andThen(untilStatus(runs < RUNS ? "suspended" : "stopped"), process.stop)
      }
    })
  )

  const others = {
    RetryAfter: new Jobs.RetryAfter({ delay: "1 minute", cause: newerState }),
    IndexNotReady: { _tag: "IndexNotReady" }
  }
  for (const [name, error] of Object.entries(others)) {
    test(
      `an activity waits more than ten times after ${name}`,
      Effect.gen(function*() {
        const log: Array<string> = []
        yield* startFlow(step(log, "mail", Effect.suspend(() => log.length <= RUNS ? Effect.die(error) : Effect.void)))
        assert.strictEqual(yield* Flow.execute({ n: 1 }), "mail")
      })
    )
  }
})
