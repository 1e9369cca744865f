/**
 * A process that lives for one request or one cron entry: `node child.ts <store> <root> request|cron|killed`. It prints its
 * side effects and its result. `killed` is a cron entry that is killed in the middle of a job.
 */
import { Effect, Layer, Logger } from "effect"
import { DgenPromise } from "effect-dgen/promise"
import { backendOf } from "../../server/hosting/shared.ts"
import { behaviour, Emails, Order, type Perform, tenant, workers } from "./shop.ts"

const [, , store, root, role] = process.argv
const perform: Perform = (work) =>
  Effect.sync(() => role === "killed" ? void process.kill(process.pid, "SIGKILL") : console.log(work))
const layer: Layer.Layer<never, unknown, Layer.Success<typeof tenant>> = role === "request"
  ? Order.layerInline(behaviour)
  : workers(perform, "3 seconds")

await using dgen = await DgenPromise.make(
  layer.pipe(Layer.provideMerge(tenant), Layer.provide(backendOf(store!, root!)), Layer.provide(Logger.layer([])))
)

if (role === "request") {
  const order = dgen.client(Order, { tuid: ["a"] })
  console.log(await order.call("Place", { timeout: "1 minute" }))
  await dgen.jobs(Emails).add(crypto.randomUUID(), "ada")
} else console.log((await dgen.runUntilIdle({ timeout: "1 minute" }))?.getTime() ?? "idle")
