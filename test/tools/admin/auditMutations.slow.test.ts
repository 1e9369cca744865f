/** Goes through all mutations, with both tools and with every outcome. */
import { assert, it } from "@effect/vitest"
import { Deferred, Effect, Fiber, Layer, Logger, Record } from "effect"
import { Admin, SqliteBackend, Tenant } from "effect-dgen"
import * as os from "node:os"
import * as path from "node:path"
import { OPERATIONS } from "../../../src/internal/tools/admin/all/operations.ts"
import { runMutation } from "../../../src/internal/tools/admin/audit/auditedMutation.ts"
import type { AuditRow } from "../../../src/internal/tools/admin/audit/operations.ts"
import { commandWords } from "../../../src/internal/tools/admin/display/wording.ts"
import * as Input from "../../../src/internal/tools/admin/operation/input.ts"
import type { Mutation } from "../../../src/internal/tools/admin/operation/operation.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "../cli/run.ts"
import { subcommandsOf } from "../cli/subcommands.ts"
import { mountDashboard, MUTATION_HEADERS, test } from "../dashboard/support.ts"
import { CASES, type Fields, SECRET, seed, SUBJECTS } from "./auditCases.ts"

const MUTATIONS = OPERATIONS.filter(({ kind }) => kind === "mutation") as ReadonlyArray<Mutation>

const silent = { write: () => true }

const latest = Effect.map(Tenant.transact(Admin.audit.list({ limit: 1 })), ({ items }) => items[0])

/** Asserts that an effect adds exactly one record, which has these fields and no secret. */
const assertRecords = Effect.fnUntraced(
  function*<E, R>(effect: Effect.Effect<unknown, E, R>, expected: Partial<AuditRow>) {
    const number = ((yield* latest)?.number ?? 0) + 1
    yield* effect
    const record = yield* latest
    assert.deepInclude(record, { ...expected, number }, expected.operation)
    assert.notInclude(JSON.stringify(record), SECRET)
  }
)

const forEachMutation = Effect.fnUntraced(function*<E, R>(
  use: (mutation: Mutation, fields: Fields, expected: Partial<AuditRow>) => Effect.Effect<void, E, R>
) {
  assert.sameMembers(Object.keys(CASES), MUTATIONS.map(({ name }) => name))
  yield* seed
  for (const [operation, request] of Object.entries(CASES)) {
    const fields = Effect.isEffect(request) ? yield* request : request
    const shown = Record.filter(fields as Fields, (text) => !text.includes(SECRET))
    const input = "retention" in shown ? { retention: "2592000000" } : { ...shown, ...SUBJECTS[operation] }
    yield* use(MUTATIONS.find(({ name }) => name === operation)!, fields as Fields, { operation, input })
  }
})

const toArguments = (mutation: Mutation, fields: Fields) => [
  ...commandWords(mutation.name),
  ...Object.entries(fields).map(([name, text]) =>
    Input.argumentNames(mutation).includes(name) ? text : `--${commandWords(name)[0]}=${text}`
  ),
  ...mutation.confirm === undefined ? [] : ["--yes"]
]

it.live("every mutation of the CLI is recorded with the account, the host and its input, and so is a copy", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = (args: ReadonlyArray<string>, tenant = "app") =>
    run([...args, "--store", `sqlite:${filename}`, "--tenant", tenant], silent)
  const success = { tool: "cli", user: os.userInfo().username, host: os.hostname(), outcome: "succeeded" } as const
  return Effect.gen(function*() {
    yield* forEachMutation((mutation, fields, expected) =>
      assertRecords(cli(toArguments(mutation, fields)), { ...expected, ...success })
    ).pipe(Effect.scoped, Effect.provide(Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))))
    const store = `sqlite:${filename}`
    yield* run(["copy", "--from", store, "--to", store, "--tenant", "app", "--to-tenant", "new"], silent)
    const [first] = (yield* cli(["audit", "list", "--json"], "new")).split("\n")
    assert.deepInclude(JSON.parse(first!), { ...success, operation: "copy", number: MUTATIONS.length + 1 })
    assert.match(yield* cli(["audit", "list"], "new"), /servers\.kill +succeeded +definition=Cart tuid=\["ada"\]/)
  }).pipe(Effect.provide(Logger.layer([])))
})

test(
  "every mutation is recorded when it fails, dies, is interrupted, is denied or succeeds in the dashboard",
  Effect.gen(function*() {
    const fetchApp = yield* mountDashboard({
      authorize: ({ request }) => Effect.succeed(request.headers["x-user"] === "grace"),
      identify: ({ headers }) => Effect.succeed(headers["x-user"])
    })
    yield* forEachMutation(Effect.fnUntraced(function*(mutation, fields, expected) {
      const input = yield* Input.decodeNamed(mutation, fields)
      const runAs = (body: ReturnType<Mutation["run"]>) =>
        Effect.exit(runMutation({ ...mutation, run: () => body }, input, { tool: "cli" }))
      const refusal = Effect.fail({ _tag: "Refused", message: SECRET })
      yield* assertRecords(runAs(refusal), { ...expected, outcome: "failed", error: "Refused" })
      yield* assertRecords(runAs(Effect.die(SECRET)), { ...expected, outcome: "failed", error: "Defect" })
      const interrupt = Effect.gen(function*() {
        const hasBegun = yield* Deferred.make<void>()
        const fiber = yield* Effect.forkChild(
          runAs(Effect.andThen(Deferred.succeed(hasBegun, undefined), Effect.never))
        )
        yield* Deferred.await(hasBegun)
        assert.deepInclude(yield* latest, { ...expected, outcome: "started", endedAt: undefined })
        yield* Fiber.interrupt(fiber)
      })
      yield* assertRecords(interrupt, { ...expected, outcome: "interrupted" })

      if (mutation.hasNoEndpoint) return
      const body = { ...fields, operation: mutation.name, payload: input.payload }
      for (const [user, outcome] of [[`guest of ${mutation.name}`, "denied"], ["grace", "succeeded"]] as const) {
        const send = fetchApp("/dgen/api/mutate", {
          method: "POST",
          headers: { ...MUTATION_HEADERS, "x-user": user },
          body
        })
        yield* assertRecords(send, { ...expected, tool: "dashboard", user, outcome })
      }
    }))
  })
)

it.live("no command of the CLI changes a row without being declared, except for copy", () =>
  Effect.gen(function*() {
    const commands: Array<string> = []
    for (const noun of yield* subcommandsOf()) {
      const verbs = yield* subcommandsOf(noun)
      commands.push(...verbs.length === 0 ? [noun] : verbs.map((verb) => `${noun} ${verb}`))
    }
    const declared = OPERATIONS.map(({ name }) => commandWords(name).join(" "))
    const reads = ["tenants list", "tenants stats", "tenants check", "tenants activity", "deploy check"]
    assert.sameMembers(commands, [...declared, ...reads, "dashboard", "vacuum", "sql", "init", "copy"])
  }))
