/**
 * Runs one server in two child processes and calls it from the parent, all on one SQLite file. Each message is handled
 * exactly once, by either child, and the reply reaches the caller in the parent.
 */
import { Console, Effect, Layer } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import { fork } from "node:child_process"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { behaviour, Counter } from "./counterServer.ts"

const MESSAGES = 200

const tenantLayer = (filename: string) =>
  Tenant.layer(["demo", "counter"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))

/**
 * Runs the server in a child until the parent requests a shutdown, then reports how many messages the child handled.
 */
const consumer = (filename: string) =>
  Effect.gen(function*() {
    let handled = 0
    const live = Counter.layer(behaviour).pipe(
      Layer.provide(Counter.layerActions({ Announce: () => Effect.sync(() => void handled++) })),
      Layer.provide(tenantLayer(filename))
    )
    yield* Effect.callback<void>((resume) => {
      process.once("message", () => resume(Effect.void))
      process.send?.("ready")
    }).pipe(Effect.provide(live))
    process.send?.(handled)
    process.disconnect()
  })

interface Child {
  readonly ready: Promise<unknown>
  readonly finish: () => Promise<number>
}

const startChild = (filename: string): Child => {
  const child = fork(import.meta.filename, [filename], { execArgv: ["--conditions=effect-dgen-source"] })
  const next = () =>
    new Promise<any>((resolve, reject) => {
      child.once("message", resolve)
      child.once("exit", (code) => reject(new Error(`a child process exited early with code ${code}`)))
    })
  return {
    ready: next(),
    finish: () => {
      const handled = next()
      child.send("finish")
      return handled
    }
  }
}

const publisher = Effect.gen(function*() {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "two-processes-"))
  const filename = path.join(folder, "counter.db")
  const children = [startChild(filename), startChild(filename)]
  yield* Effect.promise(() => Promise.all(children.map((child) => child.ready)))
  yield* Effect.gen(function*() {
    const counter = yield* Counter.client()
    yield* Effect.forEach(
      Array.from({ length: MESSAGES }),
      () => counter.call("Increment", { by: 1 }, { timeout: "30 seconds" }),
      { concurrency: 8, discard: true }
    )
    yield* Console.log(`${MESSAGES} calls from this process, the count is ${(yield* counter.state)?.count}`)
    yield* Console.log(`messages left in the queue: ${yield* counter.queueLength}`)
  }).pipe(Effect.provide(tenantLayer(filename)))
  const handled = yield* Effect.promise(() => Promise.all(children.map((child) => child.finish())))
  yield* Console.log(`messages handled by the two consumers: ${handled[0]! + handled[1]!}`)
  fs.rmSync(folder, { recursive: true })
})

const run = process.argv[2] === undefined ? Effect.asVoid(publisher) : consumer(process.argv[2])
await Effect.runPromise<void, unknown>(run)
