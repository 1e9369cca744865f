/** Counts the commits of a call, and the round trips of the transactions that calls have added reads to. */
import { assert } from "@effect/vitest"
import { Array, Effect, Exit, Layer, Schema } from "effect"
import { DgenServer, DgenWorkflow } from "effect-dgen"
import { DurableDeferred } from "effect/workflow"
import { remoteTenant } from "../../support/remoteLink.ts"
import { until } from "../../support/until.ts"
import { detailOf, start, startFlow, untilStatus } from "../observe.ts"
import { Gate, workflowSuite } from "../support.ts"
import { outcomeOf, startHost } from "./bank.ts"

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: {
    Add: DgenServer.call({ success: Schema.String }),
    AddAndSignal: DgenServer.cast({ payload: DurableDeferred.Token })
  }
}) {}

const counter = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, n) => DgenServer.reply("added", n + 1),
    AddAndSignal: (token, n) =>
      Effect.as(
        Effect.orDie(DgenWorkflow.completeTx(Gate, { token, exit: Exit.succeed("added") })),
        DgenServer.noReply(n + 1)
      )
  }
})

class Solo extends DgenServer.Service<Solo>()("Solo", { state: Schema.Int, messages: { Close: DgenServer.call() } }) {}

const solo = Solo.behaviour({
  init: Effect.succeed(0),
  handlers: { Close: () => DgenServer.reply(undefined, DgenServer.terminate) }
})

const ONE = { tuid: ["one"] } as const

const add = (name: string, timeout?: "1 hour") =>
  Effect.orDie(DgenWorkflow.call({ name, server: Counter, ...ONE, message: "Add", timeout }))

/** What an application had to write before there were calls. */
const byToken = Effect.gen(function*() {
  const token = yield* DurableDeferred.token(Gate)
  yield* DgenWorkflow.activityTx({ name: "add", execute: Counter.castTx("AddAndSignal", token, ONE) })
  return yield* DurableDeferred.await(Gate)
})

workflowSuite("costs of calls", (test) => {
  test(
    "a call takes no more of its worker's transactions than a token, a cast and a deferred, even with a timeout",
    Effect.gen(function*() {
      const bodies = [byToken, byToken, add("add"), add("add", "1 hour")]
      const worker = yield* startFlow((n) => bodies[n]!)
      const commitsOf = Effect.fnUntraced(function*(n: number) {
        const before = worker.counts.commits
        yield* Effect.andThen(start(n), untilStatus("suspended", n))
        const stopHost = yield* startHost(Counter.layerHost(counter))
        yield* Effect.andThen(untilStatus("succeeded", n), stopHost)
        return worker.counts.commits - before
      })
      // The first execution also pays for the start of the worker.
      const [, recipe, plain, timed] = yield* Effect.forEach([0, 1, 2, 3], commitsOf)
      assert.isAtMost(plain!, recipe!)
      assert.isAtMost(timed!, recipe!)
    })
  )

  test(
    "a host reads all rows of a call's execution in one round trip",
    Effect.gen(function*() {
      yield* Effect.all([startFlow(add("a")), start(1), untilStatus("suspended", 1)])
      const { context, link } = yield* remoteTenant
      yield* Layer.build(Counter.layerHost(counter)).pipe(Effect.provideContext(context))
      assert.strictEqual(yield* outcomeOf(1), "added")
      // The others are for the queue, the open call, and the creation of the server.
      assert.strictEqual(Math.max(...link.roundTrips), 4)
    })
  )

  test.slow(
    "the round trips of a batch do not grow with its number of calls",
    Effect.gen(function*() {
      const count = 40
      yield* Effect.andThen(startFlow(add("a")), Effect.forEach(Array.range(1, count), (n) => start(n)))
      for (const n of Array.range(1, count)) yield* until(detailOf(n), ({ waits }) => waits.length === 1)
      const { context, link } = yield* remoteTenant
      yield* Layer.build(Counter.layerHost(counter, { consumeK: count })).pipe(Effect.provideContext(context))
      for (const n of Array.range(1, count)) assert.strictEqual(yield* outcomeOf(n), "added")
      assert.isAtMost(Math.max(...link.roundTrips), 12)
    })
  )

  test(
    "the kill and the termination of a server that no workflow calls look for open calls without a further round trip",
    Effect.gen(function*() {
      const { context, link } = yield* remoteTenant
      const roundTripsOf = Effect.fnUntraced(function*<E, R>(effect: Effect.Effect<unknown, E, R>) {
        yield* effect
        return link.roundTrips.at(-1)
      }, Effect.provideContext(context))
      const kill = yield* roundTripsOf(Effect.flatMap(Counter.client(ONE), (client) => client.kill))
      const server = yield* Effect.provideContext(Solo.start(solo, { tuid: ["solo"] }), context)
      const terminate = yield* roundTripsOf(server.priorityCall("Close"))
      // Release 0.2, which has no open calls, needs as many.
      assert.deepStrictEqual({ kill, terminate }, { kill: 3, terminate: 5 })
    })
  )
})
