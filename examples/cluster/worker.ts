/**
 * A child process of the cluster example: `worker.ts <store> consumer` or `worker.ts <store> publisher <name> <count>`.
 * It runs until the parent requests a shutdown or exits.
 */
import { Deferred, Effect, Exit, Layer } from "effect"
import { Tenant, Transaction } from "effect-dgen"
import { backendLayer, behaviour, path, Tally } from "./tally.ts"

const [store, role, name, count] = process.argv.slice(2) as [string, string, string, string]

// Listen immediately, because the parent may request a shutdown before startup has finished.
const shutdown = Deferred.makeUnsafe<void>()
process.once("message", () => Deferred.doneUnsafe(shutdown, Exit.void))
process.once("disconnect", () => Deferred.isDoneUnsafe(shutdown) || process.exit(1))

const awaitShutdown = Deferred.await(shutdown)

const consume = awaitShutdown.pipe(Effect.provide(Tally.layer(behaviour, { consumeK: 10 })))

// The message and the publisher's progress are committed together, so a restarted publisher resumes at exactly the next
// message.
const publishNext = Tenant.transact(Effect.gen(function*() {
  const published = yield* Transaction.get(["published", name])
  const number = (published === undefined ? 0 : Buffer.from(published).readInt32BE()) + 1
  if (number > Number(count)) return false
  const next = Buffer.alloc(4)
  next.writeInt32BE(number)
  yield* Transaction.set(["published", name], next)
  yield* Tally.castTx("Count", { publisher: name, number })
  return true
}))

const publish = Effect.andThen(Effect.repeat(publishNext, { while: (more) => more }), awaitShutdown)

const work: Effect.Effect<void, unknown, Tenant.Tenant> = role === "consumer" ? consume : publish

await Effect.runPromise(Effect.provide(work, Tenant.layer(path).pipe(Layer.provide(backendLayer(store)))))
process.disconnect!()
