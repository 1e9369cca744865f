/** Tests what an operator sees of places, and of the children of a stopped parent. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Logger, Schema, Stream } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { PlaceCounts } from "../../../src/internal/jobs/storage/places.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { jobTypeOf } from "../../../src/internal/workflows/storage/stateMachine.ts"
import { until } from "../../support/until.ts"
import { defectOf, startProcess, workflowSuite } from "../support.ts"
import {
  defineDeploy,
  Deploy,
  get,
  go,
  idOf,
  listKeys,
  listProblems,
  type Payload,
  setMaxInProgress,
  start,
  Trace,
  untilHeld,
  untilStatus
} from "./deployments.ts"

const { transact } = Tenant

const Helper = Workflow.make("Helper", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

const awaitOwnKey = (id: string) => Effect.orDie(Deploy.execute({ id: `${id}+`, env: "prod" }))

/** "a" awaits an execution of its own key, and "b" does so through a child. */
const awaitWaiter = ({ id }: Payload) =>
  id === "a" ? awaitOwnKey(id) : id === "b" ? Helper.execute({ id }) : Effect.void

/** Starts two holders that both have their place before any of their children starts. */
const startTwoHolders = Effect.fnUntraced(function*(ids: string) {
  const Two = defineDeploy(2)
  yield* Effect.all([start(ids, {}, Two), startProcess(Helper.toLayer(({ id }) => awaitOwnKey(id)))])
  yield* new Trace().serve(Two, awaitWaiter)
  yield* Effect.all([...ids].map((id) => untilStatus(id, "suspended")))
})

workflowSuite("the tools and places", (test) => {
  test(
    "the list of keys has the number in progress and the reason, and a waiter names up to three holders",
    Effect.gen(function*() {
      const Four = defineDeploy(4)
      yield* Effect.all([new Trace().serve(Four), start("abcdef", {}, Four), start("x", { env: "staging" }, Four)])
      yield* Effect.forEach("abcdx", (id) => untilStatus(id, "suspended"))
      const rows = (yield* listKeys).map(({ due, inProgress, reason }) => [inProgress, due.count, reason?.kind])
      assert.deepStrictEqual(rows, [[4, 2, "maxInProgress"], [1, 0, undefined]])
      const { problem, queued } = yield* get("e")
      const ids = (yield* Effect.forEach("abcd", idOf)).toSorted()
      assert.deepStrictEqual([queued?.place?.inProgress, queued?.place?.holders.map(({ id }) => id)], [4, ids])
      const holders = queued!.place!.holders.slice(0, 3).map(({ idempotencyKey }) => `"${idempotencyKey}"`)
      const message = `Waiting for a place of its concurrency key "prod". In progress: ${
        holders.join(", ")
      }, and others.`
      assert.deepStrictEqual([queued?.kind, queued?.message, problem], ["place", message, undefined])
      assert.deepStrictEqual(yield* listProblems, [])
    })
  )

  test(
    "an operator sets maxInProgress for a key of a workflow that has the option, and of no other",
    Effect.gen(function*() {
      const set = transact(Admin.workflows.setLimits("Deploy", { concurrencyKey: "idle", maxInProgress: 0 }))
      yield* start("a", {}, defineDeploy(undefined))
      assert.include((yield* Effect.flip(set)).message, "maxInProgressPerConcurrencyKey")
      yield* start("b")
      assert.include(yield* set, { maxInProgress: 0, text: "0 in progress" })
      assert.deepStrictEqual((yield* listKeys).map(({ limits }) => limits.text), ["0 in progress", ""])

      const Mails = Jobs.make("mails", { data: Schema.Null })
      const ofJobs = transact(Mails.setLimits({ concurrencyKey: "a", maxInProgress: 1 } as Jobs.LimitChanges))
      assert.include(yield* defectOf(ofJobs), "maxInProgress")
    })
  )

  test(
    "a key is a problem if each holder awaits a waiter, directly or through a child, until it gets another place",
    Effect.gen(function*() {
      yield* startTwoHolders("ab")
      const [problem, ...others] = yield* until(listProblems, (problems) => problems.length > 0)
      assert.deepStrictEqual(
        [problem!._tag, problem!.subject, others],
        ["deadlockedKey", { _tag: "Workflow", workflow: "Deploy" }, []]
      )
      assert.include(problem!.description, `"prod"`)
      assert.include((yield* get("a+")).queued?.message, `"a" (its parent)`)
      yield* Effect.all([setMaxInProgress(3), until(listKeys, ([key]) => key?.inProgress === 3), untilHeld])
      assert.deepStrictEqual(yield* listProblems, [])
    })
  )

  test(
    "a worker warns once of executions that await another of their own key, if a key has one place",
    Effect.gen(function*() {
      const warnings: Array<string> = []
      const logger = Logger.layer([Logger.make(({ message }) => warnings.push(String(message)))])
      const work = ({ env, id }: Payload) =>
        Deploy.execute({ id: `${id}+`, env: id === "o" ? "other" : env }, { discard: id === "d" })
      yield* Effect.provide(
        new Trace().serve(Deploy, (payload) => payload.id.length > 1 ? Effect.void : work(payload)),
        logger
      )
      const startAlone = (id: string) => Effect.andThen(start(id, { env: id }), untilStatus(id, "suspended"))
      const countWarnings = () => warnings.filter((warning) => warning.includes("wait forever")).length
      yield* Effect.forEach("do", startAlone)
      assert.strictEqual(countWarnings(), 0)
      yield* Effect.forEach("ab", startAlone)
      assert.strictEqual(countWarnings(), 1)
    })
  )

  for (const ids of ["ac", "bc", "ad"]) {
    test(
      `a key is no problem while one of the holders ${[...ids].join(" and ")} awaits no waiter`,
      Effect.gen(function*() {
        yield* Effect.all([
          startTwoHolders(ids),
          untilHeld,
          until(Effect.option(get(`${ids[0]}+`)), ({ _tag }) => _tag === "Some")
        ])
        if (ids[0] === "b") {
          yield* until(transact(Admin.workflows.get("Helper", "b")), ({ status }) => status === "suspended")
        }
        assert.deepStrictEqual(yield* listProblems, [])
        yield* Effect.andThen(go(ids[1]!), untilStatus(`${ids[0]}+`, "suspended"))
      })
    )
  }

  test(
    "the consistency check compares the count of a key with its places",
    Effect.gen(function*() {
      yield* Effect.all([new Trace().serve(), start("a"), untilStatus("a", "suspended")])
      const setCount = (count: number | undefined) =>
        transact(withAttempt((tx) =>
          Effect.sync(() => {
            const counts = PlaceCounts.in(tx.prefix, [jobTypeOf("Deploy")])
            return count === undefined ? counts.clear(tx, ["prod"]) : counts.set(tx, ["prod"], count)
          })
        ))
      const check = Effect.map(Stream.runCollect(Admin.tenants.check()), (found) => found.map(({ kind }) => kind))
      assert.deepStrictEqual(yield* Effect.andThen(setCount(2), check), ["counter"])
      assert.deepStrictEqual(yield* Effect.andThen(setCount(undefined), check), ["missing"])
      yield* setCount(1)
    })
  )

  test(
    "the problem of a stopped parent says how many of its children go on",
    Effect.gen(function*() {
      const [trace, Many] = [new Trace(), defineDeploy(undefined)]
      const children = Effect.forEach("abc", (id) => Effect.orDie(Many.execute({ id, env: "prod" })), {
        concurrency: "unbounded",
        discard: true
      })
      const parent = transact(Admin.workflows.get("Helper", "p"))
      const good = yield* startProcess(Helper.toLayer(() => children))
      yield* Effect.all([trace.serve(Many), Helper.execute({ id: "p" }, { discard: true })])
      yield* Effect.all([until(parent, ({ status }) => status === "suspended"), good.stop])
      yield* startProcess(
        Layer.mergeAll(Helper.toLayer(() => Activity.make({ name: "new step", execute: Effect.void })))
      )
      yield* Effect.all([go("a"), until(parent, ({ status }) => status === "stopped")])
      const describe = Effect.all([
        Effect.map(parent, ({ problem }) => problem!.message),
        Effect.map(listProblems, (problems) => problems.find(({ _tag }) => _tag === "stoppedExecution")!.description)
      ])
      for (const text of yield* describe) {
        assert.include(text, " 2 of its children have not ended, and go on without it.")
      }
      yield* Effect.all([go("bc"), untilStatus("b", "succeeded"), untilStatus("c", "succeeded")])
      for (const text of yield* describe) assert.notInclude(text, "of its children")
    })
  )
})
