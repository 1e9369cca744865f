/** Tests `addAll` and the policies for an id that is in use. */
import { assert } from "@effect/vitest"
import { DateTime, Effect, Option, Schema, Stream } from "effect"
import { Admin, DgenQueue, DgenServer, Jobs, Tenant } from "effect-dgen"
import { failWithDefect } from "../support/defects.ts"
import { CHANGES, EXISTENCE_READS, overtaken } from "./existence.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, allKeys, pass, untyped } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Schema.String, maxAttempts: 1 })
const replaceIfEnded = { ifExists: "replaceIfEnded" } as const

const claim = (type = Work) => Effect.map(acceptNow(type), (job) => job!)
const jobs = (...ids: Array<string>) => ids.map((id) => ({ id, data: id }))
const assertConsistent = Effect.map(Stream.runCollect(Admin.tenants.check()), (all) => assert.deepStrictEqual(all, []))

class Chat extends DgenServer.Service<Chat>()("Chat", {
  state: Schema.Void,
  messages: { Ended: DgenServer.cast({ payload: Jobs.Ended(Schema.String) }) }
}) {}

jobsSuite("addAll", ({ live, timed }) => {
  live(
    "addAll adds its jobs in order, and applies ifExists to stored ids and to its own",
    Effect.gen(function*() {
      yield* transact(Work.add("b", "stored"))
      const list = [...jobs("z", "b", "a", "z"), { id: "a", data: "newer", ifExists: "resubmit" as const }]
      const results = yield* transact(Work.addAll(list, { ifExists: "ignore" }))
      assert.deepStrictEqual(results, ["added", "ignored", "added", "ignored", "resubmitted"])
      const claimed = yield* Effect.replicateEffect(acceptNow(Work), 4)
      assert.deepStrictEqual(claimed.map((job) => job?.data), ["stored", "z", "newer", undefined])
      assert.deepStrictEqual(yield* transact(Work.addAll([])), [])
    })
  )

  timed(
    "a job's own options override the defaults of addAll, also if they give the due time in the other way",
    1_000,
    Effect.gen(function*() {
      yield* transact(Work.addAll([
        { id: 1, data: "", priority: undefined },
        { id: 2, data: "", priority: 0, scheduledAt: 9_000 }
      ], { priority: 5, delay: 500 }))
      const { items } = yield* transact(Work.list())
      const listed = items.map((job) => [job.priority, DateTime.toEpochMillis(job.scheduledAt)])
      assert.deepStrictEqual(listed, [[5, 1_500], [0, 9_000]])
    })
  )

  live(
    "an addAll that fails writes nothing, and keeps the other writes of its transaction",
    Effect.gen(function*() {
      yield* transact(Work.add("stored", ""))
      const before = yield* allKeys
      const valid = { id: "new", data: "", concurrencyKey: "k", dependsOn: { job: Work, id: "stored" } }
      const mistakes = {
        JobExists: { id: "new", data: "" },
        ParentNotFound: { id: "child", data: "", dependsOn: { job: Work, id: "absent" } },
        InvalidData: { id: "bad", data: 1 },
        InvalidOption: { id: "bad", data: "", priority: 0.5 }
      }
      for (const [tag, mistake] of Object.entries(mistakes)) {
        const add = Work.addAll([valid, ...jobs("due"), mistake as never])
        const error = yield* transact(Effect.catchDefect(Effect.flip(add), Effect.succeed))
        assert.propertyVal(error, "_tag", tag)
        // The list has the id twice, and the store does not have it at all.
        if (tag === "JobExists") assert.include(String(error), "adds it twice")
        assert.deepStrictEqual(yield* allKeys, before)
      }
      const concurrent = [
        Work.addAll(jobs("a", "b")),
        Effect.ignore(Work.addAll(jobs("c", "stored"))),
        Work.add("d", "")
      ]
      yield* transact(Effect.all(concurrent, { concurrency: "unbounded" }))
      assert.deepStrictEqual((yield* transact(Work.list())).items.map(({ id }) => id), ["a", "b", "d", "stored"])
      yield* assertConsistent
    })
  )

  live(
    "addAll refuses anything but an iterable of jobs",
    Effect.forEach([undefined, { id: 1, data: "" }, [null], [{ data: "" }], "ab"], (input) =>
      Effect.map(
        Effect.flip(failWithDefect(transact(untyped(Work).addAll!(input)))),
        (error) => assert.include(error.message, "must be an iterable of { id, data }")
      ), { discard: true }) as Effect.Effect<void, unknown, Tenant.Tenant>
  )

  live(
    "addAll adds the jobs of a generator also in a transaction's second attempt",
    Effect.gen(function*() {
      const generator = jobs("a", "b").values()
      const body = Effect.suspend(() => Work.addAll(generator, { ifExists: "ignore" }))
      const outcome = yield* overtaken(body, transact(Work.add("a", "")))
      assert.deepStrictEqual(outcome, { attempts: 2, result: ["ignored", "added"] })
    })
  )
})

jobsSuite("replaceIfEnded", ({ live, timed }) => {
  timed(
    "a dependent does not take the data of a replacement for its parent's large result",
    0,
    Effect.gen(function*() {
      yield* transact(
        Work.addAll([...jobs("parent"), { id: "child", data: "", dependsOn: { job: Work, id: "parent" } }])
      )
      yield* transact(Work.finish(yield* claim(), "x".repeat(70_000)))
      const result = Effect.map(
        transact(Work.results("child", Work)),
        ([parent]) => [parent!.state, parent!.data?.length]
      )
      assert.deepStrictEqual(yield* result, ["finished", 70_000])
      yield* pass(1)
      yield* transact(Work.add("parent", "input", replaceIfEnded))
      assert.instanceOf(yield* Effect.flip(result), Jobs.ResultLost)
    })
  )

  for (const end of ["finish", "fail"] as const) {
    live(
      `replaceIfEnded ignores an unfinished job, and adds a new one with the new options after a ${end}`,
      Effect.gen(function*() {
        const onEnd = Chat.continuation("Ended")
        assert.strictEqual(yield* transact(Work.add(1, "old".repeat(1_000), { ...replaceIfEnded, onEnd })), "added")
        assert.strictEqual(yield* transact(Work.add(1, "lost", replaceIfEnded)), "ignored")
        const first = yield* claim()
        assert.strictEqual(yield* transact(Work.add(1, "lost", replaceIfEnded)), "ignored")
        yield* transact(Effect.asVoid(end === "finish" ? Work.finish(first) : Work.fail(first, "no")))
        const twice = Work.addAll([{ id: 1, data: "new", priority: 7 }, { id: 1, data: "lost" }], replaceIfEnded)
        assert.deepStrictEqual(yield* transact(twice), ["added", "ignored"])
        const [listed] = (yield* transact(Work.list())).items
        assert.deepInclude(listed, { state: "pending", priority: 7, attempts: 0, error: "" })
        const second = yield* claim()
        assert.strictEqual(second.data, "new")
        assert.notStrictEqual(second.idempotencyKey, first.idempotencyKey)
        yield* transact(Work.finish(second))
        // Only the first job had a continuation, and its replacement is no further end.
        assert.strictEqual(yield* transact(DgenQueue.length(Chat.queue())), 1)
        assert.deepInclude(yield* transact(Work.counts), { pending: 0, running: 0, finished: 1, dead: 0 })
        yield* assertConsistent
      })
    )
  }

  live(
    "a dependent keeps the outcome of a replaced parent, and a replacement has only its own parents",
    Effect.gen(function*() {
      const after = (id: string) => ({ ...replaceIfEnded, dependsOn: { job: Work, id } })
      yield* transact(Work.addAll([...jobs("parent"), { id: "child", data: "", ...after("parent") }]))
      yield* transact(Work.finish(yield* claim(), "result"))
      yield* transact(Work.add("parent", "again", { ...replaceIfEnded, delay: "1 hour" }))
      assert.deepStrictEqual((yield* transact(Work.results("child", Work))).map(({ data }) => data), ["result"])
      yield* transact(Work.finish(yield* claim()))
      for (const id of ["absent", "child"]) {
        assert.strictEqual((yield* transact(Effect.flip(Work.add("child", "", after(id)))))._tag, "ParentNotFound")
        assert.strictEqual(yield* transact(Work.getState("child")), "finished")
      }
      yield* transact(Work.add("child", "", after("parent")))
      assert.deepStrictEqual((yield* transact(Work.parents("child"))).map(({ state }) => state), ["waiting"])
      assert.isUndefined(yield* acceptNow(Work))
      yield* assertConsistent
    })
  )

  live(
    "a resubmitting add with a delay of 0 makes a delayed run due, and leaves a due job in its place",
    Effect.gen(function*() {
      const add = (id: string, delay: number) => transact(Work.add(id, id, { ifExists: "resubmit", delay }))
      yield* Effect.all([add("a", 3_600_000), add("a", 0)])
      const running = yield* claim()
      assert.strictEqual(running?.id, "a")
      yield* Effect.all([add("a", 3_600_000), add("a", 0), transact(Work.finish(running))])
      assert.strictEqual((yield* claim())?.id, "a")
      yield* Effect.all([add("b", 0), add("c", 0), Effect.sleep(5), add("b", 0)])
      assert.strictEqual((yield* claim()).id, "b")
    })
  )

  live(
    "a subscriber follows the job that replaces its own",
    Effect.gen(function*() {
      yield* transact(Work.add(1, "old"))
      yield* transact(Work.finish(yield* claim()))
      const subscription = yield* Work.subscribe(1)
      yield* transact(Work.add(1, "new", replaceIfEnded))
      assert.deepInclude(Option.getOrThrow(yield* Jobs.wait(subscription)), { state: "pending", data: "new" })
    })
  )

  live(
    "replaceIfEnded adds a job if the running one ends before its commit",
    Effect.forEach([Work, Jobs.make("brief", { data: Schema.String, retention: 0 })], (type) =>
      Effect.gen(function*() {
        yield* transact(type.add(1, "old"))
        const outcome = yield* overtaken(type.add(1, "new", replaceIfEnded), transact(type.finish(yield* claim(type))))
        assert.deepStrictEqual(outcome, { attempts: 2, result: "added" })
      }), { discard: true })
  )
})

jobsSuite("conflicts of producers", ({ live }) => {
  for (const [policy, { add, result }] of Object.entries(EXISTENCE_READS)) {
    live(
      `an add with the policy ${policy} conflicts only with a removal of the job, or with its first add`,
      Effect.gen(function*() {
        for (const { change, isKept, name, prepare, type } of CHANGES) {
          const job = yield* prepare(name)
          const expected = isKept ? { attempts: 1, result } : { attempts: 2, result: "added" }
          assert.deepStrictEqual(yield* overtaken(add(type, name), change(name, job)), expected, name)
          yield* type.removeAll()
        }
        assert.deepStrictEqual(yield* overtaken(add(Work, "new"), transact(Work.add("new", ""))), {
          attempts: 2,
          result
        })
      })
    )
  }
})
