/** Tests two activities that derive the same idempotency key, whose second request a provider would ignore. */
import { assert } from "@effect/vitest"
import { Effect, Logger } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { untilTrue } from "../support/until.ts"
import { interrupt } from "./controlled.ts"
import { concurrently, Flow, inOrder, start, startFlow, storeAsOlderRelease, undoable, untilStatus } from "./observe.ts"
import { type Body, step, UNCACHED, workflowSuite } from "./support.ts"

const useKey = (keys: Array<string>, name = "invoice") =>
  Effect.map(DgenWorkflow.idempotencyKey(name), (key) => void keys.push(key))

const pause = Effect.as(Effect.sleep("2 seconds"), "")

type Round = (name: string, send: ReturnType<typeof useKey>) => Body

const plain: Round = (name, send) => step([], name, send)

const loops: Record<string, (rounds: (round: Round) => Array<Body>) => Body> = {
  "a loop with replays": (rounds) => inOrder(...rounds((name, send) => inOrder(plain(name, send), pause))),
  "concurrent activities": (rounds) =>
    concurrently(...rounds((name, send) => step([], name, Effect.tap(send, Effect.sleep(50))))),
  "activities with a timeout": (rounds) =>
    inOrder(...rounds((name, send) => step([], name, Effect.orDie(Effect.timeout(send, 1))))),
  "nested activities": (rounds) => step([], "year", inOrder(...rounds(plain)) as Effect.Effect<string>)
}

workflowSuite("a reused idempotency key", (test) => {
  for (const [loop, make] of Object.entries(loops)) {
    test(
      `one key in ${loop} stops the execution before the second request, until each round has its own key`,
      Effect.gen(function*() {
        const keys: Array<string> = []
        const body = (nameOf: (n: number) => string) =>
          make((round) => [9, 10, 11].map((n) => round(`invoice ${n}`, useKey(keys, nameOf(n)))))
        const faulty = yield* startFlow(body(() => "invoice"), UNCACHED)
        const { problem } = yield* Effect.andThen(start(), untilStatus("stopped"))
        assert.match(
          problem!.message,
          /"invoice 10" derives the idempotency key "invoice", which .* "invoice 9" has used/
        )
        const again = yield* Effect.andThen(faulty.stop, startFlow(body(() => "invoice")))
        yield* Effect.all([untilTrue(() => again.counts.runs > 0), untilStatus("stopped"), again.stop])
        assert.lengthOf(keys, 1)
        yield* Effect.andThen(startFlow(body((n) => `bill ${n}`)), Flow.execute({ n: 1 }))
        assert.deepStrictEqual([keys.length, new Set(keys).size], [3, 3])
      })
    )
  }

  test(
    "an interrupt compensates the stopped execution, even in an uninterruptible region",
    Effect.gen(function*() {
      const log: Array<string> = []
      const invoices = [1, 2].map((n) => Effect.uninterruptible(plain(`invoice ${n}`, useKey([]))))
      yield* startFlow(inOrder(undoable(log, "reserve"), ...invoices))
      yield* Effect.all([start(), untilStatus("stopped"), interrupt, untilStatus("interrupted")])
      assert.deepStrictEqual(log, ["reserve", "undo reserve"])
    })
  )

  test(
    "a loop that an older release has started goes on to its end",
    Effect.gen(function*() {
      yield* Effect.andThen(start(), storeAsOlderRelease())
      yield* startFlow(inOrder(...[1, 2].map((n) => plain(`invoice ${n}`, useKey([])))))
      yield* untilStatus("succeeded")
    })
  )

  const use = (name: string, after: Effect.Effect<unknown, string> = Effect.void) =>
    step([], name, Effect.andThen(useKey([]), after))
  const atEnd = (body: Body): Body => Effect.as(Workflow.addFinalizer(() => Effect.ignore(body)), "")
  const allowed: Record<string, readonly [Body, warnings: number]> = {
    "polling by the key of an earlier step": [inOrder(use("invoice"), use("poll 1"), pause, use("poll 2")), 1],
    "a search before the request": [inOrder(use("search"), use("send")), 1],
    "a loop in a finalizer": [atEnd(inOrder(use("refund 1"), use("refund 2"))), 1],
    "a key that the function derives twice": [Effect.as(Effect.all([useKey([]), useKey([])]), ""), 1],
    "a lookup in a finalizer": [inOrder(atEnd(use("look up")), use("invoice")), 0],
    "a second try after a failure": [Effect.catch(use("try 1", Effect.fail("lost")), () => use("try 2")), 0],
    "a second try after a timeout": [
      Effect.catch(Effect.timeout(use("try 1", Effect.never), 50), () => use("try 2")),
      0
    ],
    "a further attempt": [
      Effect.as(Effect.ignore(Activity.retry(inOrder(use("send 1"), Effect.fail("")), { times: 1 })), ""),
      0
    ]
  }
  for (const [name, [body, warnings]] of Object.entries(allowed)) {
    test(
      `${name} does not stop the execution, and is ${warnings === 0 ? "not " : ""}logged`,
      Effect.gen(function*() {
        const lines: Array<string> = []
        yield* Effect.provide(
          startFlow(body),
          Logger.layer([Logger.make(({ message }) => void lines.push(String(message)))])
        )
        yield* Flow.execute({ n: 1 })
        assert.lengthOf(lines.filter((line) => line.includes(`the idempotency key "invoice"`)), warnings)
      })
    )
  }
})
