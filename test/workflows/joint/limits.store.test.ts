/** Tests that executions which share their transactions keep to the limits that they would have alone. */
import { assert, describe } from "@effect/vitest"
import { Array, Duration, Effect, Exit, Fiber, Latch, Layer, Option, Schema } from "effect"
import { Backend, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { PAGE_ROWS } from "../../../src/internal/workflows/storage/stateMachine.ts"
import { type CommitHook, interceptCommits, keyOfWrite } from "../../support/commits.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { virtualOnly } from "../../support/suiteTime.ts"
import { makeJointTests, tenant, withSlots } from "./orders.ts"

const ALL = { concurrency: "unbounded" } as const
const COMMIT_MILLIS = 100

const options = { payload: { n: Schema.Int }, idempotencyKey: ({ n }: { readonly n: number }) => String(n) }
const Order = Workflow.make("Order", options)
const Child = Workflow.make("Child", options)

const engineWith = (hook: CommitHook) =>
  DgenWorkflow.layer().pipe(
    Layer.provideMerge(tenant),
    Layer.provide(Layer.effect(Backend.Backend, Effect.map(Backend.Backend, (store) => interceptCommits(store, hook))))
  )

/** Commits take a while, so that those of concurrent runs overlap. */
const slowly: CommitHook = (_, commit) => Effect.delay(commit, COMMIT_MILLIS)

const countRows = ({ mutations }: Backend.CommitRequest, text: string): number =>
  mutations.filter((write) => write.op === "set" && Buffer.from(keyOfWrite(write)).includes(text)).length

const forkOrders = (count: number) =>
  Effect.forkChild(Effect.forEach(Array.range(1, count), (n) => Order.execute({ n }), ALL))

storeSuite((name, backend) => describe(`the limits of joint transactions on ${name}`, () => {
  const test = makeJointTests(backend).slow
  const timed = virtualOnly(test)

  timed("executions that get many signals at once read them within a few round trips", () => {
    const votes = Array.makeBy(60, (index) => DurableDeferred.make(`vote ${index}`))
    const send = (numbers: ReadonlyArray<number>, sent: ReadonlyArray<typeof votes[number]>) =>
      Tenant.transact(Effect.forEach(
        Array.cartesian(numbers, sent),
        ([n, vote]) => DgenWorkflow.completeTx(vote, { workflow: Order, key: String(n), exit: Exit.void })
      ))
    const worker = Order.toLayer(() => DurableDeferred.await(votes.at(-1)!))
    return Effect.gen(function*() {
      const callers = yield* forkOrders(32)
      yield* Effect.sleep("10 seconds")
      // One transaction for all votes could exceed the store's time limit. Only the last vote wakes an execution.
      for (const n of Array.range(1, 32)) yield* send([n], votes.slice(0, -1))
      yield* send(Array.range(1, 32), votes.slice(-1))
      const [duration] = yield* Effect.timed(Fiber.join(callers))
      assert.isBelow(Duration.toMillis(duration) / COMMIT_MILLIS, 10)
    }).pipe(Effect.provide(Layer.provideMerge(worker, engineWith(slowly))))
  })

  test("children that end together tell at most one page of parents in a commit", () => {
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
    }).pipe(Effect.provide(Layer.provideMerge(workers, engine)))
  })

  timed("a worker whose steps are stalled leaves slots to the other background work of its tenant", () => {
    const [gate, released, mailed] = [Latch.makeUnsafe(false), Latch.makeUnsafe(false), Latch.makeUnsafe(false)]
    const Mails = Jobs.make("mails", { data: Schema.Null })
    const engine = engineWith((request, commit) => countRows(request, "pack") > 0 ? released.whenOpen(commit) : commit)
    // The activities end in pairs, so that there are more joint transactions than slots.
    const pack = (n: number) => Effect.andThen(gate.await, Effect.sleep(5 * Math.ceil(n / 2)))
    const workers = Layer.merge(
      Order.toLayer(({ n }) => Activity.make({ name: "pack", execute: pack(n) })),
      Mails.layerWorker(() => Effect.asVoid(mailed.open))
    )
    const program = Effect.gen(function*() {
      const callers = yield* forkOrders(200)
      yield* Effect.delay(gate.open, "1 second")
      yield* Effect.delay(Tenant.transact(Mails.add("mail", null)), "1 second")
      const mail = yield* Effect.timeoutOption(mailed.await, "1 second")
      yield* Effect.andThen(released.open, Fiber.join(callers))
      assert.isTrue(Option.isSome(mail))
    }).pipe(Effect.provide(Layer.provideMerge(workers, engine)))
    return withSlots(program)
  })
}))
