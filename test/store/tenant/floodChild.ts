/** Sends requests to a stalled store until one is rejected, then lets the store answer, and prints the outcomes. */
import { Effect, type Exit, Fiber, Latch, Layer, Logger, Schema } from "effect"
import { BackendError, DgenServer, Tenant, Transaction } from "effect-dgen"
import { memoryWithCommitHook } from "../../support/driver.ts"

class Inbox extends DgenServer.Service<Inbox>()("Inbox", {
  state: Schema.Int,
  messages: { Put: DgenServer.cast({ payload: Schema.Array(Schema.String) }) }
}) {}

const text = (id: number, length: number) => Buffer.alloc(length, String(id)).toString()

const REQUESTS: Record<string, (id: number) => Effect.Effect<void, unknown, Tenant.Tenant>> = {
  transactions: (id) => Tenant.transact(Transaction.set([id], new Uint8Array())),
  casts: (id) => Effect.flatMap(Inbox.client({ tuid: [id] }), (inbox) => inbox.cast("Put", [])),
  "large casts": (id) => Effect.flatMap(Inbox.client({ tuid: [id] }), (inbox) => inbox.cast("Put", [text(id, 50_000)]))
}

const request = REQUESTS[process.argv[2]!]!
const store = Latch.makeUnsafe(true)

const program = Effect.gen(function*() {
  yield* store.close
  const fibers: Array<Fiber.Fiber<void, unknown>> = []
  let exit: Exit.Exit<void, unknown> | undefined
  while (exit === undefined) {
    const fiber: Fiber.Fiber<void, unknown> = yield* Effect.forkChild(request(fibers.length), {
      startImmediately: true
    })
    exit = fiber.pollUnsafe()
    if (exit === undefined) fibers.push(fiber)
  }
  const error = yield* Effect.flip(exit)
  yield* Effect.andThen(store.open, Fiber.joinAll(fibers))
  console.log(
    JSON.stringify({ reason: BackendError.isBackendError(error) && error.reason._tag, answered: fibers.length })
  )
})

const backend = memoryWithCommitHook((_, commit) => store.whenOpen(commit))
await Effect.runPromise(Effect.provide(program, [Layer.provide(Tenant.layer(["flood"]), backend), Logger.layer([])]))
