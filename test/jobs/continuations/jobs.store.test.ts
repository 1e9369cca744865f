/** Tests that every end of a job sends its continuation exactly once, whichever process ends the job. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Option, Redacted, Schedule, Schema, Stream } from "effect"
import { Admin, DgenQueue, DgenServer, Jobs, Tenant, Tuple } from "effect-dgen"
import { packValue, unpackValue } from "../../../src/internal/base/encoding/codec.ts"
import { getJobKeys, getModel, withJobScope } from "../../../src/internal/jobs/definition/model.ts"
import { eraseJob } from "../../../src/internal/jobs/storage/removal.ts"
import { decode, manifestKey } from "../../../src/internal/server/storage/manifest/manifest.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import type { Value } from "../../../src/internal/tools/admin/display/values.ts"
import { inTenant, interceptedTenant, makeTests } from "../../server/support.ts"
import { failWithDefect } from "../../support/defects.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { until } from "../../support/until.ts"
import { inOtherProcess, openLayer, SHORT_LEASE } from "../support.ts"

const { transact } = Tenant

const Work = Jobs.make("work", { data: Schema.String, maxAttempts: 2, retry: Schedule.forever })

class Chat extends DgenServer.Service<Chat>()("Chat", {
  hosted: true,
  history: 5,
  maxQueueLength: 1,
  state: Schema.Array(Jobs.Ended(Schema.String)),
  messages: { Ended: DgenServer.cast({ payload: Jobs.Ended(Schema.String) }), Other: DgenServer.cast() }
}) {}

const host = Layer.build(Layer.fresh(Chat.layerHost(Chat.behaviour({
  init: Effect.succeed([]),
  handlers: { Ended: (end, ends) => DgenServer.noReply([...ends, end]), Other: (_, ends) => DgenServer.noReply(ends) }
}))))

const tuid = ["ada"]
const onEnd = Chat.continuation("Ended", { tuid })
const add = (id: Tuple.Element, data = "new", type = Work) => transact(type.add(id, data, { onEnd }))
const accept = (type = Work) => Effect.map(type.accept(), Option.getOrThrow)
const queueLength = (address = tuid) => transact(DgenQueue.length(Chat.queue({ tuid: address })))

/** Runs a host until the queue is empty, and returns all continuations that the server has received. */
const received = Effect.scoped(Effect.gen(function*() {
  yield* host
  yield* until(queueLength(), (length) => length === 0)
  return (yield* (yield* Chat.client({ tuid })).state) ?? []
}))

const outcomes = Effect.map(received, (ends) => ends.map(({ id, outcome }) => `${id} ${outcome._tag}`))

const untilCounts = (type: Jobs.JobType<any>, holds: (counts: Jobs.Counts) => boolean) =>
  until(transact(type.counts), holds)

storeSuite((name, backend) => {
  const suiteTest = makeTests(backend, "continuations")
  const test: (...args: Parameters<typeof suiteTest>) => void = (title, body) =>
    suiteTest(
      `${name}: ${title}`,
      Effect.andThen(
        body,
        Effect.map(Stream.runCollect(Admin.tenants.check()), (findings) => assert.deepStrictEqual(findings, []))
      )
    )

  test(
    "a worker in another process sends the final data of a finished job and the error of a dead job",
    Effect.gen(function*() {
      yield* host
      yield* add("good")
      yield* add("bad")
      const worker = Work.layerWorker(({ attempt, id }) =>
        id === "good" && attempt === 2
          ? Effect.succeed(Jobs.finalData("done"))
          : Effect.fail(`attempt ${attempt} failed`)
      )
      yield* Effect.forkScoped(inOtherProcess(Layer.launch(worker)))
      const chat = yield* Chat.client({ tuid })
      const ends = (yield* until(chat.state, (ends) => ends?.length === 2))!
      assert.deepStrictEqual(ends.find(({ id }) => id === "good")!.outcome, { _tag: "Finished", data: "done" })
      assert.include(JSON.stringify(ends.find(({ id }) => id === "bad")!.outcome), `"Dead","error":"Error: attempt 2`)
    })
  )

  test(
    "a cancelled job and its dependent send their data, in a message that an older release reads as a removal",
    Effect.gen(function*() {
      yield* add("parent")
      yield* transact(Work.add("child", "waiting", { onEnd, dependsOn: { job: Work, id: "parent" } }))
      const job = yield* accept()
      yield* transact(Effect.all([Work.cancel("parent"), Work.update(job, "checkpoint")]))
      assert.strictEqual(yield* queueLength(), 0)
      yield* transact(Work.release(job))
      const ends = yield* received
      assert.deepStrictEqual(ends, [
        { id: "parent", outcome: { _tag: "Cancelled", data: "checkpoint" } },
        { id: "child", outcome: { _tag: "Cancelled", data: "waiting" } }
      ])
      const stored = yield* Schema.encodeEffect(Jobs.Ended(Schema.String))(ends[0]!)
      assert.deepNestedInclude(stored, { outcome: { _tag: "Removed", data: "checkpoint" } })
      // A schema that accepts any data must not turn a removal into a cancel.
      const decode = Schema.decodeUnknownEffect(Schema.toCodecJson(Jobs.Ended(Schema.Unknown)))
      assert.deepStrictEqual((yield* decode({ id: "a", outcome: { _tag: "Removed" } })).outcome, { _tag: "Removed" })
    })
  )

  test(
    "a batch worker sends the continuation of each job, although the queue is full",
    Effect.gen(function*() {
      yield* transact(Chat.castTx("Other", undefined, { tuid }))
      for (const id of [1, 2, 3]) yield* add(id)
      yield* openLayer(Work.layerBatchWorker(() => Effect.void, { maxJobs: 3 }))
      yield* untilCounts(Work, ({ finished }) => finished === 3)
      assert.strictEqual(yield* queueLength(), 4)
      assert.sameMembers(yield* outcomes, ["1 Finished", "2 Finished", "3 Finished"])
    })
  )

  test(
    "the expiry of a job's last lease sends Dead, and the former lease owner sends nothing",
    Effect.gen(function*() {
      const Once = Jobs.make("once", { data: Schema.String, maxAttempts: 1, leaseTimeout: SHORT_LEASE })
      yield* add("one", "new", Once)
      const job = yield* accept(Once)
      yield* untilCounts(Once, ({ dead }) => dead === 1)
      assert.strictEqual((yield* Effect.flip(transact(Once.finish(job))))._tag, "Halt")
      assert.deepStrictEqual(yield* outcomes, ["one Dead"])
    })
  )

  test(
    "removing a pending or running job sends Removed, and removing a job that has ended sends nothing",
    Effect.gen(function*() {
      for (const id of ["finished", "running"]) yield* add(id)
      yield* transact(Work.finish(yield* accept()))
      yield* accept()
      for (const id of ["pending", "admin", "bulk"]) yield* add(id)
      for (const id of ["finished", "running", "pending"]) yield* transact(Work.remove(id))
      yield* transact(Admin.jobs.remove("work", "admin"))
      yield* Admin.jobs.removeAll("work")
      const removed = ["running", "pending", "admin", "bulk"].map((id) => `${id} Removed`)
      assert.deepStrictEqual(yield* outcomes, ["finished Finished", ...removed])
    })
  )

  test(
    "a requeued job ends again, and a run that is followed by another run is not an end",
    Effect.gen(function*() {
      yield* add("one")
      for (let i = 0; i < 2; i++) yield* transact(Work.fail(yield* accept(), "no"))
      yield* transact(Work.requeue("one"))
      const job = yield* accept()
      yield* transact(Effect.andThen(Work.resubmit("one"), Work.finish(job)))
      yield* transact(Work.release(yield* accept()))
      assert.strictEqual(yield* queueLength(), 1)
      yield* transact(Work.finish(yield* accept()))
      assert.deepStrictEqual(yield* outcomes, ["one Dead", "one Finished"])
    })
  )

  test(
    "a resubmit replaces the continuation only if it has one, and an ignored add never does",
    Effect.gen(function*() {
      const other = Chat.continuation("Ended", { tuid: ["bob"] })
      for (const id of ["add", "resubmit"]) yield* transact(Work.add(id, "new", { onEnd: other }))
      yield* transact(Work.add("add", "new", { onEnd, ifExists: "resubmit" }))
      yield* transact(Work.resubmit("resubmit", { onEnd }))
      yield* transact(Work.add("add", "newer", { ifExists: "resubmit" }))
      yield* transact(Work.add("add", "new", { onEnd: other, ifExists: "ignore" }))
      assert.deepStrictEqual((yield* transact(Admin.jobs.get("work", "add"))).onEnd, {
        definition: "Chat",
        tuid: { text: `["ada"]`, elements: ["ada"] },
        tag: "Ended"
      })
      yield* Work.removeAll()
      assert.deepStrictEqual([yield* queueLength(), yield* queueLength(["bob"])], [2, 0])
    })
  )

  test(
    "each dependent that is dead because of its parent sends Dead, including those that are resolved in the background",
    Effect.gen(function*() {
      const Once = Jobs.make("once", { data: Schema.String, maxAttempts: 1 })
      const after = (job: Jobs.JobType<string>, id: Tuple.Element) => ({ onEnd, dependsOn: { job, id } })
      yield* transact(Effect.gen(function*() {
        yield* Once.add("parent", "")
        for (let i = 0; i < 105; i++) yield* Work.add(i, "", after(Once, "parent"))
        yield* Work.add("grandchild", "", after(Work, 104))
      }))
      yield* transact(Once.fail(yield* accept(Once), "no"))
      yield* transact(Work.add("late", "", after(Once, "parent")))
      yield* untilCounts(Work, ({ dead }) => dead === 107)
      const ids = [...Array(105).keys(), "grandchild", "late"]
      assert.sameMembers(yield* outcomes, ids.map((id) => `${id} Dead`))
    })
  )

  test(
    "a job whose data stays undecodable sends Dead",
    Effect.gen(function*() {
      const Newer = Jobs.make("work", { data: Schema.Int, undecodableGrace: 0 })
      yield* add("one")
      yield* openLayer(Newer.layerWorker(() => Effect.void))
      yield* untilCounts(Newer, ({ dead }) => dead === 1)
      assert.deepStrictEqual(yield* outcomes, ["one Dead"])
    })
  )

  test(
    "the cleaner, an erasure and a transaction that fails send nothing",
    Effect.gen(function*() {
      const Brief = Jobs.make("brief", { data: Schema.String, retention: "50 millis" })
      for (const id of ["finished", "erased"]) yield* add(id, "new", Brief)
      yield* Effect.flip(transact(Effect.andThen(Brief.remove("erased"), Effect.fail("no"))))
      yield* transact(withJobScope(getModel(Brief)!, (jobScope) => eraseJob(jobScope, "erased")))
      yield* openLayer(Brief.layerWorker(() => Effect.void))
      yield* untilCounts(Brief, (counts) => Object.values(counts).every((count) => count === 0))
      assert.deepStrictEqual(yield* outcomes, ["finished Finished"])
    })
  )

  test(
    "large data arrives intact, even if the finished jobs are not retained",
    Effect.gen(function*() {
      const Unretained = Jobs.make("unretained", { data: Schema.String, retention: 0 })
      const large = "x".repeat(250_000)
      for (const id of ["stored", "returned"]) yield* add(id, large, Unretained)
      yield* openLayer(
        Unretained.layerWorker(({ id }) => Effect.succeed(id === "stored" ? undefined : Jobs.finalData(`${large}y`)))
      )
      yield* until(queueLength(), (length) => length === 2)
      const lengths = (yield* received).map(({ outcome }) => outcome._tag === "Finished" && outcome.data.length)
      assert.sameMembers(lengths, [250_000, 250_001])
    })
  )

  suiteTest.nightly(
    `${name}: a worker finishes several jobs of the maximum size that have continuations`,
    Effect.gen(function*() {
      const largest = "x".repeat(3_990_000)
      for (const id of [1, 2, 3]) yield* add(id, largest)
      yield* openLayer(
        Work.layerWorker(({ id }) => Effect.succeed(id === 1 ? Jobs.finalData(largest) : undefined), { concurrency: 3 })
      )
      yield* until(queueLength(), (length) => length === 3)
    })
  )

  test(
    "a job id of any type arrives unchanged",
    Effect.gen(function*() {
      const numbers = [
        7,
        1.5,
        0,
        new Tuple.Double(-0),
        2 ** 53,
        2n ** 53n,
        NaN,
        -Infinity,
        new Tuple.Double(7),
        new Tuple.Float(0.1)
      ]
      const binary = [
        Uint8Array.of(1),
        new Tuple.Uuid(new Uint8Array(16)),
        new Tuple.Versionstamp(new Uint8Array(10), 1)
      ]
      const nested = Array.from({ length: 90 }).reduce<Tuple.Element>((inner) => [inner], 1)
      const others = [Tuple.Double.fromBits(0xfff8000000000001n), null, true, "", "0x01", `["a",1]`, ["a", 1], []]
      const ids = [...numbers, ...binary, ...others, [numbers, binary, others], nested]
      for (const id of ids) yield* Effect.andThen(add(id), transact(Work.remove(id)))
      assert.deepStrictEqual((yield* received).map(({ id }) => Tuple.pack([id])), ids.map((id) => Tuple.pack([id])))
    })
  )

  test(
    "the tools show a job id as it was written, in the server's queue, history and state",
    Effect.gen(function*() {
      // A host writes the manifest, without which the tools show no value.
      yield* received
      const ids = [["shop", "invoice-7"], 7n, ["scan", Uint8Array.of(0, 255)]]
      for (const id of ids) yield* Effect.andThen(add(id), transact(Work.remove(id)))
      const expected = [["shop", "invoice-7"], 7, ["scan", { text: "0x00ff" }]]
        .map((id) => ({ id, outcome: { _tag: "Removed" } }))
      const shown = (value: Value | undefined) => value?._tag === "Shown" ? value.value : value
      const queue = yield* transact(Admin.servers.queue("Chat", tuid))
      assert.deepStrictEqual(queue.items.map(({ payload }) => shown(payload)), expected)
      yield* received
      const history = yield* transact(Admin.servers.history("Chat", tuid))
      assert.sameDeepMembers(history.items.map(({ payload }) => shown(payload)), expected)
      assert.deepStrictEqual(shown((yield* transact(Admin.servers.get("Chat", tuid))).state), expected)
    })
  )

  test(
    "damaged data sends Dead, and removing a damaged row sends Removed if the row still names the server",
    Effect.gen(function*() {
      const damage = (id: string, change: (fields: Array<unknown>) => void) =>
        transact(withAttempt((tx) => {
          const key = getJobKeys(tx.prefix, "work").job(id)
          return Effect.map(tx.get(key), (bytes) => {
            const fields = (unpackValue(bytes!) as any).success
            change(fields)
            tx.set(key, packValue(fields))
          })
        }))
      for (const id of ["data", "row"]) yield* add(id)
      const job = yield* accept()
      yield* damage("data", (fields) => fields[15] = new Uint8Array(fields[13] as number).fill(0xc1))
      yield* transact(Work.finish(job))
      yield* accept()
      yield* damage("row", (fields) => fields[7] = "damaged")
      yield* transact(Work.remove("row"))
      assert.deepStrictEqual(yield* outcomes, ["data Dead", "row Removed"])
    })
  )

  test(
    "an invalid continuation is a defect that names the mistake, and adds no job",
    Effect.gen(function*() {
      const untyped = Chat.continuation as (tag: string, address?: unknown) => any
      const Numbers = Jobs.make("work", { data: Schema.Int })
      const cases = [
        [Work.add(1, "", { onEnd: "Ended" as any }), { _tag: "InvalidOption", option: "onEnd" }, "continuation method"],
        [Work.add(1, "", { onEnd: untyped("Missing", { tuid }) }), { _tag: "InvalidOption", option: "tag" }, "Missing"],
        [Work.add(1, "", { onEnd: untyped("Other", { tuid }) }), { _tag: "InvalidOption", option: "tag" }, "payload"],
        [Work.add(1, "", { onEnd: untyped("Ended", { tuid: [] }) }), { _tag: "InvalidTuid" }, "Chat"],
        [Numbers.add(1, 1, { onEnd: onEnd as any }), { _tag: "InvalidOption", option: "onEnd" }, `"Ended" of Chat`]
      ] as const
      for (const [operation, fields, text] of cases) {
        const defect = yield* Effect.flip(failWithDefect(transact(operation)))
        assert.deepInclude<object>(defect, fields)
        assert.include(defect.message, text)
      }
      assert.strictEqual((yield* transact(Work.counts)).pending, 0)
    })
  )

  test(
    "adding a job records the secrets of its continuation, which a started server then receives",
    Effect.gen(function*() {
      const Token = Schema.Struct({ token: Schema.Redacted(Schema.String) })
      const Logins = Jobs.make("logins", { data: Token })
      class Vault extends DgenServer.Service<Vault>()("Vault", {
        state: Schema.Int,
        messages: { Ended: DgenServer.cast({ payload: Jobs.Ended(Token) }) }
      }) {}
      yield* transact(Logins.add(1, { token: Redacted.make("hunter2") }, { onEnd: Vault.continuation("Ended") }))
      assert.isDefined(decode(yield* transact(withAttempt((tx) => tx.get(manifestKey(tx.prefix, "Vault"))))))
      yield* transact(Logins.finish(Option.getOrThrow(yield* Logins.accept())))
      const shown = JSON.stringify(yield* transact(Admin.servers.queue("Vault", ["Vault"], { values: true })))
      assert.include(shown, "Finished")
      assert.notInclude(shown, "hunter2")
      const vault = yield* Vault.start(
        Vault.behaviour({
          init: Effect.succeed(0),
          handlers: {
            Ended: ({ outcome }) =>
              DgenServer.noReply(outcome._tag === "Finished" ? Redacted.value(outcome.data.token).length : -1)
          }
        }),
        { tuid: ["Vault"] }
      )
      yield* until(vault.state, (length) => length === 7)

      const onEnd = Vault.continuation("Ended", { tuid: ["stopped"] })
      yield* transact(Effect.andThen(Logins.add(2, { token: Redacted.make("hunter2") }, { onEnd }), Logins.cancel(2)))
      const cancelled = JSON.stringify(yield* transact(Admin.servers.queue("Vault", ["stopped"], { values: true })))
      assert.include(cancelled, "token")
      assert.notInclude(cancelled, "hunter2")
    })
  )

  test(
    "a continuation costs no further commit and no read conflict",
    Effect.gen(function*() {
      yield* transact(Work.add("plain", "new"))
      yield* add("continued")
      const reads: Array<number> = []
      const tenant = yield* interceptedTenant({
        before: ({ readConflicts }) => Effect.sync(() => void reads.push(readConflicts.length))
      })
      // The first commit of a tenant layer may also register its process.
      yield* inTenant(tenant)(transact(Work.add("first", "new")))
      reads.length = 0
      for (const id of ["plain", "continued"]) yield* inTenant(tenant)(transact(Work.remove(id)))
      const [plain, continued, ...others] = reads.filter((count) => count > 0)
      assert.deepStrictEqual([continued, others], [plain, []])
    })
  )
})
