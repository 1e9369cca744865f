/** Tests that an operator sees what blocks work first, and learns what a repair would repeat. */
import { assert, describe } from "@effect/vitest"
import { Array as Arr, Effect, Layer, Schedule, Schema, Stream } from "effect"
import { Admin, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { localOperator, runMutation } from "../../../src/internal/tools/admin/audit/auditedMutation.ts"
import { jobOperations } from "../../../src/internal/tools/admin/jobs/operations.ts"
import { decodeNamed } from "../../../src/internal/tools/admin/operation/input.ts"
import type { Mutation } from "../../../src/internal/tools/admin/operation/operation.ts"
import { durableActionOperations } from "../../../src/internal/tools/admin/servers/durableActions.ts"
import { messageOperations } from "../../../src/internal/tools/admin/servers/messages.ts"
import { deadLetterOperations } from "../../../src/internal/tools/admin/servers/operations.ts"
import { projectionOperations } from "../../../src/internal/tools/admin/servers/projections.ts"
import { run } from "../../server/extensions/projections/feed.ts"
import { makeTests, until } from "../../server/support.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { define, step } from "../../workflows/support.ts"
import { Bank, hostBanks, leaveDeadActions, leaveDeadLetter, leaveFailing, pin } from "./bank.ts"

const { transact } = Tenant

const listProblems = (limit: number) =>
  Effect.map(
    Admin.tenants.problems({ limit }),
    ({ items }) => items.map(({ _tag, subject }) => `${Admin.formatSubject(subject)}: ${_tag}`)
  )

const warningOf = (mutation: Mutation, fields: Record<string, unknown>) =>
  Effect.flatMap(decodeNamed(mutation, fields), (input) => transact(mutation.warn!(input)))

/** Runs a mutation as a tool does, and returns the input in its audit record. */
const audited = Effect.fnUntraced(function*(mutation: Mutation, fields: Record<string, unknown>) {
  yield* runMutation(mutation, yield* decodeNamed(mutation, fields), localOperator("cli"))
  return (yield* transact(Admin.audit.list({ limit: 1 }))).items[0]!.input
})

const ada = { definition: "Bank", tuid: "ada" }

const readProjection = transact(Admin.projections.get("Bank", "p"))

const emit = transact(Bank.emitTx({ cents: 1234, pin }, { tuid: ["ada"] }))

storeSuite((name, backend) => {
  const test = makeTests(backend, "urgency")

  describe(`${name}: what an operator sees first`, () => {
    test(
      "servers with a dead letter do not hide a later one that is blocked, and the list filters by kind",
      Effect.gen(function*() {
        for (const n of Arr.range(1, 5)) yield* leaveDeadLetter(`account-${n}`)
        yield* Effect.andThen(hostBanks(), leaveFailing("zoe"))
        assert.deepStrictEqual(yield* listProblems(2), [
          `Bank ["account-1"]: deadLetters`,
          `Bank ["account-2"]: deadLetters`,
          `Bank ["zoe"]: crashing`
        ])
        // Once the host has seen that the other servers are idle, the search does not read them.
        const crashing = yield* until(
          transact(Admin.servers.list({ problem: "crashing" })),
          ({ scanned }) => scanned === 1
        )
        assert.deepStrictEqual(crashing.items.map(({ tuid }) => tuid.text), [`["zoe"]`])
        assert.lengthOf(yield* Stream.runCollect(Admin.servers.listAll({ problem: "deadLetters" })), 5)
      })
    )

    test(
      "dead jobs do not hide a stopped execution, whose steps include the one that has failed",
      Effect.gen(function*() {
        for (const type of ["a", "b", "c"]) {
          const Type = Jobs.make(type, { data: Schema.Null, maxAttempts: 1 })
          yield* transact(Type.add(1, null))
          yield* transact(Type.fail(yield* Effect.flatMap(Type.accept(), Effect.fromOption), "no"))
        }
        let isUp = false
        const Sale = define("Sale").annotate(Workflow.SuspendOnFailure, true)
        const ship = step([], "ship", Effect.suspend(() => isUp ? Effect.void : Effect.fail("no courier")))
        const layer = Sale.toLayer(() => Effect.andThen(step([], "charge"), ship))
        yield* Layer.build(Layer.provide(layer, DgenWorkflow.layer()))
        const { executionId: id } = yield* transact(DgenWorkflow.startTx(Sale, { n: 1 }))
        const untilStatus = (wanted: string) =>
          until(transact(Admin.workflows.get("Sale", id)), ({ status }) => status === wanted)
        const { steps } = yield* untilStatus("stopped")
        const outcomes = ({ items }: typeof steps) => items.map(({ exit, name }) => `${name} ${exit?.outcome}`)
        assert.deepStrictEqual(outcomes(steps), ["charge succeeded", "ship failed"])
        assert.include(steps.items[1]!.exit!.defect, "no courier")
        assert.match(String(yield* listProblems(2)), /Sale: stoppedExecution/)

        const first = (yield* transact(Admin.workflows.get("Sale", id, { limit: 1 }))).steps
        const second = (yield* transact(Admin.workflows.get("Sale", id, { limit: 1, cursor: first.cursor }))).steps
        assert.deepStrictEqual([first, second].map(outcomes), [["ship failed"], ["charge succeeded"]])
        isUp = true
        yield* transact(Admin.workflows.resume("Sale", id))
        assert.deepStrictEqual(outcomes((yield* untilStatus("succeeded")).steps), [
          "charge succeeded",
          "ship succeeded"
        ])
      })
    )

    test(
      "a failing projection says that no process runs it, and a skip shows its event without the secret",
      Effect.gen(function*() {
        yield* Effect.andThen(hostBanks(), emit)
        const stop = yield* run(Bank.layerProjection("p", () => Effect.fail("bad"), { retry: Schedule.recurs(0) }))
        const running = yield* until(readProjection, ({ lastError, process }) => !!lastError?.event && !!process)
        assert.deepStrictEqual([running.obstacle, running.process!.pid], [undefined, process.pid])
        yield* stop
        assert.strictEqual((yield* until(readProjection, ({ obstacle }) => !!obstacle)).obstacle, "not running")
        assert.include((yield* Admin.tenants.problems()).items[0]!.description, "no live process runs it")
        const input = { definition: "Bank", name: "p", cursor: running.lastError!.event!.cursor }
        assert.include(String(yield* transact(projectionOperations.retry.remark!(input))), "until you start a process")
        const warning = yield* warningOf(projectionOperations.skip, input)
        assert.match(warning as string, /Bank \["ada"\]: .*1234.*<redacted>.* No process runs the projection/)
        assert.strictEqual((yield* audited(projectionOperations.skip, input))["tuid"], `["ada"]`)
      })
    )

    test(
      "a server's dead actions are listed in their order, and are requeued in that order without those of other servers",
      Effect.gen(function*() {
        const provider = yield* hostBanks()
        yield* Effect.andThen(leaveDeadActions("ada", 6), leaveDeadActions("bob", 1))
        const first = yield* transact(Admin.servers.durableActions("Bank", ["ada"], { limit: 4 }))
        const rest = yield* transact(Admin.servers.durableActions("Bank", ["ada"], { cursor: first.cursor }))
        assert.deepStrictEqual(
          [...first.items, ...rest.items].map(({ payload }) => payload._tag === "Shown" && payload.value),
          Arr.range(1, 6).map((n) => ({ n }))
        )
        const [problem] = (yield* transact(Admin.servers.get("Bank", ["ada"]))).problems
        assert.deepStrictEqual(problem!.job, first.items[0]!.job)
        assert.include(yield* warningOf(durableActionOperations.requeueAll, ada), `6 durable actions of Bank ["ada"]`)

        provider.isUp = true
        const requeueAll = (name: string, options = {}) =>
          Admin.durableActions.requeueAll("Bank", { tuid: [name], ...options })
        assert.strictEqual((yield* Effect.flip(requeueAll("eve")))._tag, "NameNotFound")
        assert.deepStrictEqual([yield* requeueAll("ada", { asOf: 0 }), yield* requeueAll("ada")], [0, 6])
        yield* until(Effect.sync(() => provider.done.length), (count) => count === 6)
        assert.deepStrictEqual(provider.done, Arr.range(1, 6))

        const { job } = (yield* transact(Admin.servers.durableActions("Bank", ["bob"]))).items[0]!
        const input = yield* audited(jobOperations.remove, { type: job!.type.text, id: job!.id.text })
        assert.deepInclude(input, { definition: "Bank", tuid: `["bob"]`, action: "Grant" })
        yield* Admin.servers.purge("Bank", { prefix: ["bob"] })
        assert.notInclude(JSON.stringify(yield* transact(Admin.audit.list())), "bob")
      })
    )

    test(
      "only a dead cast that locks has a warning about its side effect, and the audit trail names each message",
      Effect.gen(function*() {
        yield* hostBanks()
        const id = yield* leaveFailing("ada")
        assert.strictEqual((yield* audited(messageOperations.deadLetter, { ...ada, id }))["message"], "Crash")
        assert.notInclude(yield* warningOf(deadLetterOperations.requeueAll, ada), "side effect")
        yield* transact(Bank.castTx("Wire", undefined, { tuid: ["ada"] }))
        const readLetters = transact(Admin.deadLetters.list("Bank", ["ada"]))
        const [crash, wire] = (yield* until(readLetters, ({ items }) => items.length === 2)).items
        assert.deepStrictEqual([crash!.mayHaveActed, wire!.mayHaveActed], [false, true])
        assert.isUndefined(yield* warningOf(deadLetterOperations.requeue, { ...ada, id: crash!.id }))
        assert.include(yield* warningOf(deadLetterOperations.requeue, { ...ada, id: wire!.id }), "side effect")
        assert.include(yield* warningOf(deadLetterOperations.requeueAll, ada), "side effect")
        assert.strictEqual((yield* audited(deadLetterOperations.remove, { ...ada, id: crash!.id }))["message"], "Crash")
      })
    )

    test(
      "the parts of a state do not tell the length of a redacted field",
      Effect.gen(function*() {
        yield* Effect.andThen(hostBanks(), leaveDeadActions("ada", 1))
        const { items } = yield* transact(Admin.servers.state("Bank", ["ada"]))
        const sizes = Object.fromEntries(items.map(({ key, value }) => [key, value!.bytes]))
        assert.strictEqual(sizes["pin"], 0)
        assert.isBelow(sizes["card"]!, 30)
      })
    )
  })
})
