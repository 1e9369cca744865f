/**
 * Appending to a long event log and reading its last page, compared with a short log in a store of its own. Both
 * ratios should be close to 1. A second process fills each log and then follows it.
 *
 * ```sh
 * npm run bench -- events [--store postgres|sqlite|URL] [--events 1000000] [--runs 300] [--folder .data]
 * ```
 */
import { Effect, Layer, ManagedRuntime, Schema, Stream } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { fork } from "node:child_process"
import { once } from "node:events"
import { parseArgs } from "node:util"
import { backendOf } from "../support/library.ts"
import { median } from "../support/median.ts"
import { forEachStore, type Store } from "../support/stores.ts"

const options = parseArgs({
  options: {
    store: { type: "string", multiple: true, default: ["postgres", "sqlite"] },
    events: { type: "string", default: "1000000" },
    runs: { type: "string", default: "300" },
    folder: { type: "string", default: ".data" },
    /** The store of the second process. */
    fill: { type: "string" }
  }
}).values

const SHORT_LOG = 10
const EVENTS_PER_COMMIT = 2_000

class Chat extends DgenServer.Service<Chat>()("Chat", { state: Schema.Int, messages: {}, events: Schema.String }) {}

const connect = (store: string) => ManagedRuntime.make(Layer.provide(Tenant.layer(["events"]), backendOf(store)))

const readLastPage = Tenant.transact(Chat.readEvents({ reverse: true, limit: SHORT_LOG }))

const append = Effect.flatMap(Chat.client(), (chat) => chat.emit("a token"))

/** The second process. It reports when the log is full, and ends when it has followed all measured appends. */
const fillAndFollow = Effect.gen(function*() {
  const count = Number(options.events)
  const sizes = Array.from(
    { length: Math.ceil(count / EVENTS_PER_COMMIT) },
    (_, index) => Math.min(EVENTS_PER_COMMIT, count - index * EVENTS_PER_COMMIT)
  )
  const commit = (size: number) =>
    Tenant.transact(Effect.replicateEffect(Chat.emitTx("a token"), size, { discard: true }))
  yield* Effect.forEach(sizes, commit, { concurrency: 2, discard: true })
  const { cursor } = (yield* readLastPage).items[0]!
  process.send!("full")
  yield* Stream.runDrain(Stream.take((yield* Chat.client()).events({ cursor }), Number(options.runs)))
})

const openLog = async (store: Store, events: number) => {
  const address = await store.create()
  const child = fork(import.meta.filename, ["--fill", address, "--events", `${events}`, "--runs", options.runs])
  const exit = once(child, "exit")
  await Promise.race([once(child, "message"), exit])
  return { runtime: connect(address), exit }
}

const measure = async (store: Store) => {
  const logs = [await openLog(store, SHORT_LOG), await openLog(store, Number(options.events))]
  console.log(store.title)
  for (const [title, operation] of Object.entries({ "last page": Effect.asVoid(readLastPage), append })) {
    const millis = logs.map((): Array<number> => [])
    // The two logs alternate, so that a change in the machine's speed affects both.
    for (let run = 0; run < Number(options.runs); run++) {
      for (const [index, { runtime }] of logs.entries()) {
        const start = performance.now()
        await runtime.runPromise<void, unknown>(operation)
        millis[index]!.push(performance.now() - start)
      }
    }
    const [short, long] = millis.map(median) as [number, number]
    console.log(
      `  ${title.padEnd(10)} ${short.toFixed(2)} ms at ${SHORT_LOG} events, ${
        long.toFixed(2)
      } ms at ${options.events}: ` +
        `ratio ${(long / short).toFixed(2)}`
    )
  }
  for (const { exit, runtime } of logs) {
    if ((await exit)[0] !== 0) throw new Error("A follower has failed")
    await runtime.dispose()
  }
}

if (options.fill !== undefined) {
  const runtime = connect(options.fill)
  await runtime.runPromise(fillAndFollow)
  await runtime.dispose()
  process.disconnect!()
} else {
  await forEachStore(options, measure)
}
