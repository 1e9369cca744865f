/** Tests that executions which share their transactions keep to the limits that they would have alone. */
import { assert, it } from "@effect/vitest"
import { Array, Clock, Duration, Effect, Exit, Fiber, Latch, Layer, Option, Schema } from "effect"
import { Backend, DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { PAGE_ROWS } from "../../src/internal/workflows/storage/stateMachine.ts"
import { type CommitHook, interceptCommits, keyOfWrite } from "../support/commits.ts"
import { makeProcess } from "../support/computingProcess.ts"
import { withVirtualTime } from "../support/virtualTime.ts"

const ALL = { concurrency: "unbounded" } as const
const COMMIT_MILLIS = 100

const options = { payload: { n: Schema.Int }, idempotencyKey: ({ n }: { readonly n: number }) => String(n) }
const Order = Workflow.make("Order", options)
const Child = Workflow.make("Child", options)

const engineWith = (hook: CommitHook) =>
  DgenWorkflow.layer().pipe(
    Layer.provideMerge(Tenant.layer(["joint"])),
    Layer.provide(Layer.effect(Backend.Backend, Effect.map(Backend.Backend, (store) => interceptCommits(store, hook)))),
    Layer.provide(MemoryBackend.layer)
  )

/** Commits take a while, so that those of concurrent runs overlap. */
const slowly: CommitHook = (_, commit) => Effect.delay(commit, COMMIT_MILLIS)

const countRows = ({ mutations }: Backend.CommitRequest, text: string): number =>
  mutations.filter((write) => write.op === "set" && Buffer.from(keyOfWrite(write)).includes(text)).length

const forkOrders = (count: number) =>
  Effect.forkChild(Effect.forEach(Array.range(1, count), (n) => Order.execute({ n }), ALL))

it.live("executions that get many signals at once read them within a few round trips", () => {
  const votes = Array.makeBy(60, (index) => DurableDeferred.make(`vote ${index}`))
  const sendVotes = Effect.forEach(
    Array.cartesian(Array.range(1, 32), votes),
    ([n, vote]) => DgenWorkflow.completeTx(vote, { workflow: Order, key: String(n), exit: Exit.void })
  )
  const worker = Order.toLayer(() => DurableDeferred.await(votes.at(-1)!))
  return Effect.gen(function*() {
    const callers = yield* forkOrders(32)
    yield* Effect.delay(Tenant.transact(sendVotes), "10 seconds")
    const [duration] = yield* Effect.timed(Fiber.join(callers))
    assert.isBelow(Duration.toMillis(duration) / COMMIT_MILLIS, 10)
  }).pipe(Effect.provide(Layer.provideMerge(worker, engineWith(slowly))), withVirtualTime)
})

it.live("children that end together tell at most one page of parents in a commit", () => {
  const gate = Latch.makeUnsafe(false)
  let mostTold = 0
  const engine = engineWith((request, ...rest) => {
    mostTold = Math.max(mostTold, countRows(request, "inbox"))
    return slowly(request, ...rest)
  })
  const workers = Layer.merge(
    Child.toLayer(() => Activity.make({ name: "work", execute: gate.await })),
    Order.toLayer(() => Effect.forEach(Array.range(1, 12), (n) => Child.execute({ n }), { ...ALL, discard: true }))
  )
  return Effect.gen(function*() {
    const callers = yield* forkOrders(40)
    yield* Effect.delay(gate.open, "10 seconds")
    yield* Fiber.join(callers)
    assert.isAbove(mostTold, 0)
    assert.isAtMost(mostTold, PAGE_ROWS)
  }).pipe(Effect.provide(Layer.provideMerge(workers, engine)), withVirtualTime)
})

it.live("a worker whose steps are stalled leaves slots to the other background work of its tenant", () => {
  const [gate, released, mailed] = [Latch.makeUnsafe(false), Latch.makeUnsafe(false), Latch.makeUnsafe(false)]
  const Mails = Jobs.make("mails", { data: Schema.Null })
  const engine = engineWith((request, commit) => countRows(request, "pack") > 0 ? released.whenOpen(commit) : commit)
  // The activities end in pairs, so that there are more joint transactions than slots.
  const pack = (n: number) => Effect.andThen(gate.await, Effect.sleep(5 * Math.ceil(n / 2)))
  const workers = Layer.merge(
    Order.toLayer(({ n }) => Activity.make({ name: "pack", execute: pack(n) })),
    Mails.layerWorker(() => Effect.asVoid(mailed.open))
  )
  const test = Effect.gen(function*() {
    const callers = yield* forkOrders(200)
    yield* Effect.delay(gate.open, "1 second")
    yield* Effect.delay(Tenant.transact(Mails.add("mail", null)), "1 second")
    const mail = yield* Effect.timeoutOption(mailed.await, "1 second")
    yield* Effect.andThen(released.open, Fiber.join(callers))
    assert.isTrue(Option.isSome(mail))
  }).pipe(Effect.provide(Layer.provideMerge(workers, engine)))
  // Only a clock with an event loop has slots.
  return withVirtualTime(Clock.clockWith((clock) => Effect.provideService(test, Clock.Clock, makeProcess(clock).clock)))
})
