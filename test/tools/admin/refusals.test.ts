/** Tests that Admin refuses a change that would repeat, lose or strand work. */
import { assert, describe } from "@effect/vitest"
import { Effect, Schedule, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, MemoryBackend, Tenant, type Tuple } from "effect-dgen"
import { jobTypeOf } from "../../../src/internal/workflows/storage/stateMachine.ts"
import * as Projections from "../../server/extensions/projections/feed.ts"
import { makeTests, until } from "../../server/support.ts"
import { overtake } from "../../support/commits.ts"
import { Flow } from "../../workflows/observe.ts"
import { Letters, seedJobs } from "../dashboard/support.ts"

const { transact } = Tenant
const test = makeTests(MemoryBackend.layer, "refusals")

const refusalOf = <A, R>(effect: Effect.Effect<A, { readonly message: string }, R>) =>
  Effect.map(Effect.flip(effect), ({ message }) => message)

const accept = Effect.flatMap(Letters.accept(), Effect.fromOption)
const jobIds = Effect.map(transact(Admin.jobs.list("letters")), ({ items }) => items.map(({ id }) => id.text))

class Note extends DgenServer.Service<Note>()("Note", {
  state: Schema.Int,
  messages: { Put: DgenServer.cast({ payload: Schema.Unknown }), Get: DgenServer.call() }
}) {}

const note = Note.behaviour({
  init: Effect.succeed(0),
  handlers: { Put: () => DgenServer.noReply(0), Get: () => DgenServer.reply(undefined, 0) }
})

describe("refused changes", () => {
  test(
    "a job that starts or finishes while an operator requeues it does not run again",
    Effect.gen(function*() {
      const requeue = (state?: "dead") => refusalOf(transact(Admin.jobs.requeue("letters", "a", { state })))
      yield* transact(Letters.add("a", { text: "" }, { delay: "1 second" }))
      const [refusal, job] = yield* overtake(requeue(), Effect.delay(accept, "1 second"))
      assert.include(refusal, "is running")
      yield* transact(Letters.finish(job))
      for (const state of [undefined, "dead"] as const) assert.include(yield* requeue(state), "is finished")
    })
  )

  test(
    "removeAll removes only the jobs that its filter selects, and none if the filter is misspelt or undefined",
    Effect.gen(function*() {
      yield* seedJobs()
      for (const filter of [{ status: "dead" }, { state: undefined }, { prefix: undefined }]) {
        assert.strictEqual((yield* Effect.flip(Admin.jobs.removeAll("letters", filter as {})))._tag, "InvalidOption")
      }
      assert.strictEqual(yield* Admin.jobs.removeAll("letters", { prefix: ["other"] }), 0)
      assert.strictEqual(yield* Admin.jobs.removeAll("letters", { state: "dead" }), 1)
      assert.sameMembers(yield* jobIds, [`"ends"`, `"waits"`])
    })
  )

  test(
    "the job of an execution cannot be removed",
    Effect.gen(function*() {
      const { executionId } = yield* transact(DgenWorkflow.startTx(Flow, { n: 1 }))
      const type = jobTypeOf("Flow")
      assert.include(yield* refusalOf(transact(Admin.jobs.remove(type, executionId))), "belongs to a workflow")
      assert.include(yield* refusalOf(Admin.jobs.removeAll(type)), "belongs to a workflow")
    })
  )

  test(
    "the jobs of workflows, durable actions and persisted queues cannot be cancelled, nor can a job that has ended",
    Effect.gen(function*() {
      const cancel = (type: Tuple.Element, id: string) => refusalOf(transact(Admin.jobs.cancel(type, id)))
      const { executionId } = yield* transact(DgenWorkflow.startTx(Flow, { n: 1 }))
      assert.include(yield* cancel(jobTypeOf("Flow"), executionId), "belongs to a workflow")
      const owners = {
        "a durable action": ["effect-dgen/durable", "Note", "Mail"],
        "a persisted queue": ["PersistedQueue", "q"]
      }
      for (const [owner, type] of Object.entries(owners)) {
        yield* transact(Jobs.make(type, { data: Schema.Null }).add("a", null))
        assert.include(yield* cancel(type, "a"), `belongs to ${owner}`)
      }
      yield* seedJobs()
      assert.include(yield* cancel("letters", "ends"), "is already finished")
      assert.include(yield* cancel("letters", "dies"), "is already dead")
    })
  )

  test(
    "a cast that no consumer could handle is not enqueued",
    Effect.gen(function*() {
      const server = yield* Note.start(note, { tuid: ["a"], consume: false })
      const cast = (name: string, tag: string, payload?: unknown) =>
        refusalOf(transact(Admin.servers.cast("Note", [name], tag, payload, { create: true })))
      assert.include(yield* cast("never started", "Put", 1), "never started")
      assert.include(yield* cast("a", "Get"), "it is a call")
      assert.include(yield* cast("a", "Put"), "takes a payload")
      assert.include(yield* cast("a", "Put", 1n), "cannot be stored")
      assert.include(yield* cast("a", "Put", "x".repeat(6_000_000)), "exceeds the limit")
      assert.strictEqual(yield* server.queueLength, 0)
    })
  )

  const retry = transact(Admin.projections.retry("Feed", "p"))
  const REPAIRS = {
    skip: (cursor: string) => Effect.asVoid(Effect.flip(transact(Admin.projections.skip("Feed", "p", cursor)))),
    retry: () => Effect.map(retry, (wasFailing) => assert.isFalse(wasFailing))
  }
  for (const [name, repair] of Object.entries(REPAIRS)) {
    test(
      `a ${name} does not move back a projection that has recovered before the ${name} commits`,
      Effect.gen(function*() {
        const { appendToList, caughtUp, emit, Feed, run, status, storedList } = Projections
        let isBroken = true
        const handler = (batch: Projections.Batch) => isBroken ? Effect.die("broken") : appendToList(batch)
        yield* Effect.andThen(emit([1, 2]), run(Feed.layerProjectionTx("p", handler, { retry: Schedule.recurs(0) })))
        const { lastError } = yield* until(status(), ({ lastError }) => lastError?.hasStopped === true)
        isBroken = false
        yield* overtake(
          Effect.orDie<void, unknown, Tenant.Tenant>(repair(lastError!.event!.cursor)),
          Effect.andThen(retry, caughtUp())
        )
        assert.deepStrictEqual(yield* Effect.andThen(caughtUp(), storedList), [1, 2])
      })
    )
  }
})
