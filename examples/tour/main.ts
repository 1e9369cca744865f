/** Queues messages, kills the process that handles them, and shows that each takes effect once. `npm start` runs this file. */
import { Array, Console, Deferred, Effect, Layer, Logger } from "effect"
import { fork } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { layerStore, Order, OrderHost } from "./order.ts"

const filename = process.argv[2] ?? ".data/tour.db"
fs.mkdirSync(path.dirname(filename), { recursive: true, mode: 0o700 })

const NAMES = Array.makeBy(100, (index) => `item ${index + 1}`)

const adasOrder = Order.client({ tuid: ["ada"] })

const send = Effect.gen(function*() {
  const order = yield* adasOrder
  // This deletes the order of an earlier tour.
  yield* order.kill
  yield* Console.log("1. A server is a state and a queue in a store. No process runs this order yet.")
  for (const name of NAMES) yield* order.cast("Add", { name })
  yield* Console.log(`   ${yield* order.queueLength} messages are queued`)
})

const runAndKillChild = Effect.gen(function*() {
  yield* Console.log("2. A child process runs the pure behaviour, and we kill it.")
  const child = fork(path.join(import.meta.dirname, "child.ts"), [filename])
  child.once("message", () => child.kill("SIGKILL"))
  const [, signal] = yield* Effect.promise(() => once(child, "exit"))
  const order = yield* adasOrder
  const state = yield* order.state
  yield* Console.log(
    `   ${signal}: ${state?.items.length} items are stored, and ${yield* order.queueLength} messages are queued`
  )
})

const takeOver = Effect.gen(function*() {
  yield* Console.log("3. This process takes over. Side effects are layers, outside the transaction.")
  const announced = yield* Deferred.make<void>()
  const announce = Effect.andThen(
    Console.log("   an action, after the commit: the last item is added"),
    Deferred.succeed(announced, undefined)
  )
  const OrderActions = Order.layerActions({
    Added: ({ count }) => count === NAMES.length ? Effect.asVoid(announce) : Effect.void
  })
  yield* Layer.build(Layer.provide(OrderHost, OrderActions))
  yield* Effect.timeout(Deferred.await(announced), "1 minute")
})

const askForQuote = Effect.gen(function*() {
  yield* Console.log("4. A locked handler asks a carrier for a quote, and the consumer is supervised.")
  const order = yield* adasOrder
  yield* Console.log(`   shipping costs ${yield* order.call("Quote", undefined, { timeout: "1 minute" })} cents`)
})

const verify = Effect.gen(function*() {
  yield* Console.log("5. The Schema maps the state to assigns, components (items) and a term (quote).")
  const order = yield* adasOrder
  const names = (yield* order.state)?.items.map(({ name }) => name) ?? []
  if (names.join() !== NAMES.join()) return yield* Effect.die(new Error(`the order has the wrong items: ${names}`))
  yield* Console.log(`   ${names.length} items are stored: each message took effect once, and in order`)
})

await Effect.all([send, runAndKillChild, takeOver, askForQuote, verify]).pipe(
  Effect.scoped,
  Effect.provide(layerStore(filename)),
  // The library would log the crash of step 4, with its stack.
  Effect.provide(Logger.layer([])),
  Effect.runPromise
)

console.log(`\nOpen this store in the dashboard:\n  npm run dashboard -- --store sqlite:${filename} --tenant shop`)
