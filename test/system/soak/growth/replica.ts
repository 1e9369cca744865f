/** A process of the growth soak. It runs the whole application, and makes calls at a fixed rate until it is told to stop. */
import { Cause, Exit, Layer, ManagedRuntime } from "effect"
import { call, layerReplica, layerStore } from "./workload.ts"

/** `"sample"` asks for a `Status`. `"stop"` ends the calls first, and waits for their replies. */
export type Request = "sample" | "stop"

export interface Status {
  /** Acknowledged calls so far, and the follow-ups that they cause. */
  readonly calls: number
  readonly followUps: number
  /** The first few failures of calls. */
  readonly failures: ReadonlyArray<string>
  /** After a full garbage collection. */
  readonly heapBytes: number
}

const [url, replica, callsPerSecond] = process.argv.slice(2)
const runtime = ManagedRuntime.make(Layer.provideMerge(layerReplica, layerStore(url!)))
await runtime.context()

const status = { calls: 0, followUps: 0, failures: [] as Array<string> }
const inFlight = new Set<Promise<void>>()
let sent = 0

const timer = setInterval(() => {
  const done = runtime.runPromiseExit(call(Number(replica), sent++)).then((exit) => {
    inFlight.delete(done)
    if (Exit.isSuccess(exit)) {
      status.calls++
      status.followUps += exit.value
    } else if (status.failures.length < 5) status.failures.push(Cause.pretty(exit.cause))
  })
  inFlight.add(done)
}, 1_000 / Number(callsPerSecond))

const report = () => {
  globalThis.gc!()
  process.send!({ ...status, heapBytes: process.memoryUsage().heapUsed } satisfies Status)
}

process.on("disconnect", () => process.exit())
process.on("message", async (request: Request) => {
  if (request === "stop") {
    clearInterval(timer)
    await Promise.all(inFlight)
  }
  report()
})
report()
