/** Tests that a removal deletes all of a job's data, and no job that must stay. */
import { assert, describe } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Admin, Backend, Jobs, Tenant } from "effect-dgen"
import { getModel } from "../../src/internal/jobs/definition/model.ts"
import { removeExpired } from "../../src/internal/jobs/maintenance/cleaner.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { clearing, interceptCommits, overtake } from "../support/commits.ts"
import { race } from "../support/races.ts"
import { withClockOffset } from "../support/setClock.ts"
import { addJobs, makeWork, NO_KEY, Runs, typeRows } from "./queues.ts"
import { acceptNow, inOtherProcess } from "./support.ts"

const { transact } = Tenant
const work = makeWork({ retention: "1 second" })
const finishNext = (result?: string) => Effect.flatMap(acceptNow(work), (job) => transact(work.finish(job!, result)))

describe("neither large data nor the copy of a parent's result remains of a job that", () => {
  const removals: Record<string, (job: Jobs.Job<string>) => Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
    "is removed": ({ id }) => transact(work.remove(id)),
    "finishes without a retention": (job) => transact(makeWork({ retention: 0 }).finish(job)),
    "has expired": (job) => Effect.andThen(transact(work.finish(job)), Effect.sleep("20 seconds")),
    "is replaced": (job) =>
      transact(Effect.andThen(work.finish(job), work.add(job.id, "", { ifExists: "replaceIfEnded" })))
  }
  for (const [name, remove] of Object.entries(removals)) {
    race(name, function*() {
      yield* transact(work.add("parent", ""))
      yield* transact(work.add("child", "diagnosis".repeat(200), { dependsOn: { job: work, id: "parent" } }))
      yield* Effect.andThen(finishNext("diagnosis"), transact(work.remove("parent")))
      const copies = Effect.map(
        typeRows,
        (rows) => rows.filter(({ value }) => Buffer.from(value).includes("diagnosis"))
      )
      assert.isNotEmpty(yield* copies)
      yield* remove((yield* acceptNow(work))!)
      assert.isEmpty(yield* copies)
    })
  }
})

race("no row names a concurrency key after the window of its last start", function*() {
  const limited = makeWork({ retention: 0, leaseTimeout: 400, rateLimitPerConcurrencyKey: { limit: 5, window: 1_000 } })
  yield* new Runs().startWorker(limited, 1)
  const rowsOfKey = Effect.map(typeRows, (rows) => rows.filter(({ key }) => key.includes("ada")))
  yield* Effect.replicateEffect(Effect.delay(addJobs(limited, "ada"), 700), 4)
  assert.isNotEmpty(yield* rowsOfKey)
  assert.isEmpty(yield* Effect.delay(rowsOfKey, 5_000))
})

race("a process that only accepts jobs removes the expired ones of a type without a worker", function*() {
  yield* inOtherProcess(Effect.andThen(transact(work.add("a", "")), finishNext()))
  yield* Effect.andThen(acceptNow(Jobs.make("other", { data: Schema.String })), Effect.sleep("2 minutes"))
  assert.isEmpty((yield* transact(work.list())).items)
})

race("a transaction can remove a job that it has added, on a store that predicts reads", function*() {
  const backend = interceptCommits(yield* Backend.Backend, (_, commit) => commit)
  const begin = Effect.map(backend.begin, (driver) => ({ ...driver, speculativeReads: { assume: () => true } }))
  const addAndRemove = transact(Effect.andThen(work.add("a", ""), work.remove("a")))
  yield* Effect.provideService(inOtherProcess(addAndRemove), Backend.Backend, { ...backend, begin })
  assert.isUndefined(yield* acceptNow(work))
})

race("removeAll leaves a dependent of another type", function*() {
  const other = Jobs.make("other", { data: Schema.String })
  yield* transact(work.add("parent", ""))
  yield* transact(other.add("child", "", { dependsOn: { job: work, id: "parent" }, onParentFailure: "run" }))
  assert.strictEqual((yield* Effect.andThen(work.removeAll(), acceptNow(other)))?.id, "child")
})

describe("the cleaner keeps a finished job", () => {
  const addFinished = inOtherProcess(Effect.andThen(transact(work.add("a", "")), finishNext()))
  const addExpired = Effect.andThen(addFinished, Effect.sleep(1_100))
  const clean = Effect.flatMap(CurrentTenant, (tenant) => removeExpired(tenant, getModel(work)!))
  const state = transact(work.getState("a"))

  race("that is resubmitted during its removal", function*() {
    yield* Effect.andThen(addExpired, overtake(clean, transact(work.resubmit("a")), clearing("ended")))
    assert.strictEqual(yield* state, "pending")
  })

  race("whose retention is raised during its removal", function*() {
    yield* Effect.andThen(addExpired, overtake(clean, acceptNow(makeWork({ retention: "1 day" })), clearing("ended")))
    assert.strictEqual(yield* state, "finished")
  })

  race("whose longer retention an earlier version has not lowered", function*() {
    yield* Effect.all([inOtherProcess(acceptNow(makeWork({ retention: "1 day" }))), addExpired, clean])
    assert.strictEqual(yield* state, "finished")
  })

  race("if the tenant is paused after the cleaner has chosen it", function*() {
    const pause = Effect.andThen(transact(Admin.tenants.pause()), Effect.sleep(10))
    yield* Effect.andThen(addExpired, overtake(clean, pause, "cleaner"))
    assert.strictEqual(yield* state, "finished")
  })

  race("that it had not reached when its fast clock was corrected", function*() {
    const clock = { aheadMillis: 5_000 }
    yield* inOtherProcess(Effect.andThen(addJobs(work, NO_KEY, 20), Effect.replicateEffect(finishNext(), 20)))
    yield* Effect.delay(addFinished, 10)
    yield* withClockOffset(clock, overtake(clean, Effect.sync(() => clock.aheadMillis = 0), "cleaner"))
    assert.strictEqual(yield* state, "finished")
  })
})
