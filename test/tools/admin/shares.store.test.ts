/** Tests that no kind of problem hides another in a limited list, and that the totals say what the limit has left out. */
import { assert, describe } from "@effect/vitest"
import { Array as Arr, Effect, Layer, Schema } from "effect"
import { Admin, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import type { ProblemReport } from "../../../src/internal/tools/admin/problems/tenantProblems.ts"
import { run } from "../../server/extensions/projections/feed.ts"
import { makeTests, until } from "../../server/support.ts"
import { inBatches } from "../../support/inBatches.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { define, step } from "../../workflows/support.ts"
import { Order, orderHostLayer, seedBlockedAction, seedPoisonMessage } from "../dashboard/incident.ts"
import { hostBanks, leaveDeadLetter, leaveFailing } from "./bank.ts"

const { transact } = Tenant

const totalsOf = ({ totals }: Pick<ProblemReport, "totals">) =>
  totals.map(({ _tag, count, isAtLeast, omitted, owner }) =>
    `${_tag}${owner ? ` in ${Admin.formatSubject(owner)}` : ""}: ${count - omitted} of ${count}${isAtLeast ? "+" : ""}`
  )

const subjectsOf = ({ items }: Pick<ProblemReport, "items">, tag: string) =>
  items.filter(({ _tag }) => _tag === tag).map(({ subject }) => Admin.formatSubject(subject))

const confirmOrders = (count: number) =>
  inBatches(Arr.range(1, count), (n) => Order.castTx("Confirm", undefined, { tuid: [`a-${n}`] }))

storeSuite((name, backend) => {
  const test = makeTests(backend, "shares")

  describe(`${name}: the shares of the kinds of problems`, () => {
    test(
      "servers with blocked durable actions, or without a host, do not hide a later one that is crashing",
      Effect.gen(function*() {
        const stop = yield* run(orderHostLayer)
        yield* Effect.all([seedBlockedAction, confirmOrders(5), seedPoisonMessage])
        const blocked = yield* until(
          Admin.tenants.problems({ limit: 2 }),
          (report) => totalsOf(report).includes("blockedActions in Order: 2 of 6")
        )
        assert.deepStrictEqual(subjectsOf(blocked, "crashing"), [`Order ["poisoned"]`])
        assert.deepInclude(blocked, { isTruncated: true, hasEndedEarly: false })

        yield* Effect.andThen(stop, confirmOrders(4))
        const unattended = yield* until(Admin.tenants.problems({ limit: 2 }), (r) => subjectsOf(r, "noHost").length > 0)
        assert.deepStrictEqual(subjectsOf(unattended, "crashing"), [`Order ["poisoned"]`])
        // The crashing server brings its other problem.
        assert.include(totalsOf(unattended), "noHost in Order: 3 of 5")
        assert.isFalse((yield* Admin.tenants.problems()).isTruncated)
      })
    )

    test(
      "servers whose dead letter follows from a crash do not hide one that has only a dead letter",
      Effect.gen(function*() {
        yield* Effect.forEach(["a", "b", "z"], (name) => leaveDeadLetter(name))
        yield* Effect.andThen(hostBanks(), Effect.forEach(["a", "b"], leaveFailing))
        const report = yield* Admin.tenants.problems({ limit: 1 })
        assert.deepStrictEqual(subjectsOf(report, "deadLetters"), [`Bank ["a"]`, `Bank ["z"]`])
        assert.deepStrictEqual(totalsOf(report), ["crashing in Bank: 1 of 2", "deadLetters in Bank: 2 of 3"])
      })
    )

    test.nightly(
      "the search stops counting one kind after some thousands, and still finds the later kinds",
      Effect.gen(function*() {
        yield* Effect.forEach(Arr.range(1, 2_300), (n) => leaveDeadLetter(`a-${n}`), { concurrency: 20 })
        yield* Effect.andThen(hostBanks(), leaveFailing("zoe"))
        const report = yield* Admin.tenants.problems({ limit: 5 })
        // The count also has the servers whose ready marker the host has not cleared yet.
        assert.match(totalsOf(report).join(), /^deadLetters in Bank: 5 of 2\d{3}\+,crashing in Bank: 1 of 1$/)
        assert.isTrue(report.hasEndedEarly)
      })
    )

    test(
      "each kind of problem of job types has its share, and so have the stopped executions of each workflow",
      Effect.gen(function*() {
        for (const type of ["a", "b", "c", "z"]) {
          const Type = Jobs.make(type, { data: Schema.Null, maxAttempts: 1 })
          yield* transact(Type.add(1, null))
          if (type === "z") yield* transact(Type.fail(yield* Effect.flatMap(Type.accept(), Effect.fromOption), "no"))
        }
        for (const [name, count] of [["Refund", 4], ["Sale", 1]] as const) {
          const Held = define(name).annotate(Workflow.SuspendOnFailure, true)
          yield* Layer.build(
            Layer.provide(Held.toLayer(() => step([], "ship", Effect.fail("no"))), DgenWorkflow.layer())
          )
          yield* inBatches(Arr.range(1, count), (n) => DgenWorkflow.startTx(Held, { n }))
        }
        yield* until(
          transact(Admin.workflows.types()),
          ({ items }) => items.map(({ counts }) => counts.stopped).join() === "4,1"
        )
        const report = yield* Admin.tenants.problems({ limit: 1, olderThan: 0 })
        assert.includeMembers(totalsOf(report), [
          "noWorker: 1 of 3",
          "deadJobs: 1 of 1",
          "stoppedExecution in workflow Refund: 1 of 4",
          "stoppedExecution in workflow Sale: 1 of 1"
        ])
        assert.isFalse(report.hasEndedEarly)
      })
    )

    test(
      "the list of servers filters by queued messages and by locks",
      Effect.gen(function*() {
        yield* Layer.build(orderHostLayer)
        yield* Effect.all([seedPoisonMessage, seedBlockedAction])
        yield* transact(Order.castTx("Audit", undefined, { tuid: ["locked"] }))
        const list = (options: { readonly queued?: boolean; readonly locked?: boolean }) =>
          Effect.map(transact(Admin.servers.list(options)), ({ items }) => items.map(({ tuid }) => tuid.elements[0]))
        assert.deepStrictEqual(yield* until(list({ locked: true }), (names) => names.length > 0), ["locked"])
        assert.deepStrictEqual(yield* list({ queued: true }), ["locked", "poisoned"])
      })
    )
  })
})
