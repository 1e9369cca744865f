/** Tests that a job which is resubmitted, requeued or replaced runs once more, with the right key and parents. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Schedule } from "effect"
import { Tenant } from "effect-dgen"
import { overtake } from "../support/commits.ts"
import { race } from "../support/races.ts"
import { makeWork } from "./queues.ts"
import { transactWithSlowReads } from "./slowReads.ts"
import { acceptNow } from "./support.ts"

const { transact } = Tenant
const work = makeWork({ maxAttempts: 1 })
const next = Effect.map(acceptNow(work), (job) => job!)
const add = (id: string, ...parents: Array<string>) =>
  transact(work.add(id, "", { dependsOn: parents.map((id) => ({ job: work, id })) }))

/** Claims the next job, leaves it in a state, and returns it. */
const makeNext = {
  pending: Effect.tap(next, (job) => transact(work.release(job))),
  finished: Effect.tap(next, (job) => transact(work.finish(job))),
  dead: Effect.tap(next, (job) => transact(work.fail(job, "failed")))
}

describe("a resubmit", () => {
  for (const state of ["pending", "finished", "dead"] as const) {
    for (const data of [undefined, "new"]) {
      const keepsKey = data === undefined && state !== "finished"
      race(`of a ${state} job with ${data ?? "no"} data ${keepsKey ? "keeps" : "changes"} its key`, function*() {
        const first = yield* Effect.andThen(add("a"), makeNext[state])
        yield* transact(work.resubmit("a", { data, scheduledAt: (yield* Clock.currentTimeMillis) + 10 }))
        assert.strictEqual((yield* Effect.delay(next, 10)).idempotencyKey === first.idempotencyKey, keepsKey)
      })
    }
  }

  race("of a finished dependent keeps the outcomes of its parents", function*() {
    yield* Effect.all([add("parent"), add("child", "parent"), makeNext.finished, makeNext.finished])
    const parents = yield* transact(Effect.andThen(work.resubmit("child"), work.parents("child")))
    assert.deepStrictEqual(parents.map(({ state }) => state), ["finished"])
  })

  race("without data does not take the place of the current run's retry", function*() {
    const retried = makeWork({ retry: Schedule.forever })
    const job = yield* Effect.andThen(add("a"), next)
    yield* transact(Effect.andThen(retried.resubmit("a"), retried.fail(job, "failed")))
    assert.deepInclude(yield* acceptNow(retried), { idempotencyKey: job.idempotencyKey, isResubmitted: true })
  })

  race("by two concurrent adds in a transaction queues an ended job once", function*() {
    yield* Effect.all([add("parent"), add("a", "parent"), makeNext.finished, makeNext.dead])
    const resubmit = (data: string) => work.add("a", data, { ifExists: "resubmit" })
    yield* transactWithSlowReads(Effect.forEach(["first", "second"], resubmit, { concurrency: 2 }))
    assert.deepInclude(yield* transact(work.counts), { pending: 1, dead: 0 })
  })

  race("without data is not lost if the last attempt of the current run fails", function*() {
    const job = yield* Effect.andThen(add("a"), next)
    assert.strictEqual(yield* transact(Effect.andThen(work.resubmit("a"), work.fail(job, "failed"))), "pending")
    assert.notStrictEqual((yield* next).idempotencyKey, job.idempotencyKey)
  })
})

race("only one of two concurrent adds in a transaction replaces an ended job", function*() {
  yield* Effect.andThen(add("a"), makeNext.finished)
  const replace = work.add("a", "", { ifExists: "replaceIfEnded" })
  assert.sameMembers(yield* transactWithSlowReads(Effect.all([replace, replace], { concurrency: 2 })), [
    "added",
    "ignored"
  ])
})

describe("a dead dependent", () => {
  race("it keeps the result of a parent that has finished, although a later run of that parent is dead", function*() {
    yield* Effect.all([add("parent"), add("child", "parent"), makeNext.finished, makeNext.dead])
    yield* Effect.andThen(transact(work.resubmit("parent")), makeNext.dead)
    assert.isTrue(yield* transact(work.requeue("child")))
    assert.deepStrictEqual((yield* transact(work.parents("child"))).map(({ state }) => state), ["finished"])
  })

  race("it does not end again when a second parent dies", function*() {
    const error = Effect.map(transact(work.list()), ({ items }) => items.find(({ id }) => id === "child")!.error)
    yield* Effect.all([add("a"), add("b"), add("child", "a", "b"), makeNext.dead, makeNext.dead])
    assert.include(yield* error, `parent job "a"`)
  })

  race("after a requeue, it still waits for a parent that has been running all along", function*() {
    const [, running] = yield* Effect.all([add("a"), next, add("b"), add("child", "a", "b"), makeNext.dead])
    yield* Effect.andThen(work.requeueAll(), makeNext.finished)
    assert.isUndefined(yield* acceptNow(work))
    assert.strictEqual((yield* Effect.andThen(transact(work.finish(running)), next)).id, "child")
  })

  race("it runs if its last parent finishes during its requeue", function*() {
    const [, running] = yield* Effect.all([add("a"), next, add("b"), add("child", "a", "b"), makeNext.dead])
    yield* Effect.andThen(transact(work.requeue("b")), makeNext.finished)
    yield* overtake(transact(work.requeue("child")), transact(work.finish(running)))
    assert.strictEqual((yield* acceptNow(work))?.id, "child")
  })

  race("if it is resubmitted for later, it waits for a requeued parent that is itself waiting", function*() {
    yield* Effect.all([add("a"), add("b", "a"), add("c", "b"), makeNext.dead])
    yield* transact(work.resubmit("c", { scheduledAt: (yield* Clock.currentTimeMillis) + 100 }))
    const first = yield* Effect.andThen(work.requeueAll(), next)
    assert.isUndefined(yield* Effect.delay(acceptNow(work), 100))
    yield* Effect.andThen(transact(work.finish(first)), makeNext.finished)
    assert.strictEqual((yield* acceptNow(work))?.id, "c")
  })

  race("if it is resubmitted for later, it ignores a waiting job that has taken a finished parent's id", function*() {
    yield* Effect.all([add("a"), add("b"), add("child", "a", "b"), makeNext.finished, makeNext.dead])
    yield* transact(work.resubmit("child", { scheduledAt: (yield* Clock.currentTimeMillis) + 100 }))
    yield* Effect.all([add("grandchild", "child"), transact(work.requeue("b")), next])
    yield* Effect.all([transact(work.remove("a")), add("a", "b"), Effect.sleep(100), acceptNow(work)])
    assert.strictEqual(yield* transact(work.getState("child")), "pending")
  })

  race("if it gets a dependent between two resubmits, that one learns when it is dead again", function*() {
    const now = yield* Effect.andThen(Effect.all([add("a"), add("b", "a"), makeNext.dead]), Clock.currentTimeMillis)
    yield* Effect.andThen(transact(work.resubmit("b", { scheduledAt: now + 1_000 })), add("c", "b"))
    yield* Effect.andThen(transact(work.resubmit("b", { scheduledAt: now })), acceptNow(work))
    assert.strictEqual(yield* transact(work.getState("c")), "dead")
  })

  race("requeueAll ends although a reused id has made it the parent of its own parent", function*() {
    yield* Effect.all([add("a"), add("b", "a"), transact(work.remove("a")), add("a", "b")])
    assert.strictEqual(yield* work.requeueAll(), 0)
  })
})
