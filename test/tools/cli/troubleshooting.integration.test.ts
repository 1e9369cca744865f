/** Runs every command of the pages on troubleshooting and workflow repairs, against a store with their problems. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schedule, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import * as fs from "node:fs"
import * as path from "node:path"
import { readText } from "../../../scripts/portable.mjs"
import { VERSION } from "../../../src/internal/base/platform/version.ts"
import { exitCodeFor } from "../../../src/internal/tools/cli/errors.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { registerProcess } from "../admin/otherProcess.ts"
import { run } from "./run.ts"
import { subcommandsOf } from "./subcommands.ts"

const guide = ["troubleshooting.md", "workflow-repairs.md", "wrong-results.md"]
  .map((page) => readText(path.join(import.meta.dirname, "../../../docs/operations", page)))
  .join("\n")

const folder = temporaryFolder()

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  history: 5,
  state: Schema.Int,
  events: Schema.Int,
  messages: { Add: DgenServer.cast({ payload: { sku: Schema.String } }), Crash: DgenServer.cast() },
  actions: { Send: DgenServer.durable({ retry: Schedule.spaced("1 hour") }) },
  indexes: { count: DgenServer.index((count: number) => [[count]]) }
}) {}

const behaviour = Cart.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, count) => DgenServer.noReply(count + 1, [Cart.action("Send", undefined)]),
    Crash: () => Effect.die(new Error("out of ink"))
  }
})

const Mail = Jobs.make("mail", { data: Schema.Null, maxAttempts: 1 })

const Refund = Workflow.make("Refund", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })
  .annotate(Workflow.SuspendOnFailure, true)

const application = (filename: string) =>
  Effect.provide(
    Layer.mergeAll(
      Layer.provide(Cart.layerHost(behaviour), Cart.layerActions({ Send: () => Effect.fail("no route") })),
      Cart.layerProjection("search", () => Effect.void),
      Mail.layerWorker(() => Effect.fail("mailbox full")),
      Mail.layerCron("daily", { cron: "0 0 29 2 *", data: null }),
      Layer.provide(Refund.toLayer(() => Effect.die("no bank")), DgenWorkflow.layer())
    ).pipe(
      Layer.provideMerge(Tenant.layer(["app"])),
      Layer.provide(SqliteBackend.layer({ filename })),
      Layer.provideMerge(Logger.layer([]))
    )
  )

/** Causes the problems, and returns the values of the guide's placeholders. */
const causeProblems = Effect.gen(function*() {
  const cart = yield* Cart.client({ tuid: ["ann"] })
  yield* cart.cast("Add", { sku: "ink" })
  yield* cart.castLater("Add", { sku: "ink" }, { delay: "1 day", id: "reminder" })
  yield* Effect.andThen(cart.cast("Crash"), cart.cast("Crash"))
  yield* Tenant.transact(Mail.add("welcome", null))
  const { executionId: execution } = yield* Tenant.transact(DgenWorkflow.startTx(Refund, { id: "r" }))
  const find = (tag: string) =>
    Effect.map(
      until(Admin.tenants.problems(), ({ items }) => items.some(({ _tag }) => _tag === tag)),
      ({ items }) => items.find(({ _tag }) => _tag === tag)!
    )
  yield* Tenant.transact(Admin.messages.deadLetter("Cart", ["ann"], (yield* find("crashing")).messageId!))
  const [{ messageId }, { job }] = yield* Effect.forEach(
    ["crashing", "blockedActions", "deadJobs", "stoppedExecution"],
    find
  ).pipe(
    Effect.map(([message, action]) => [message!, action!] as const)
  )
  return {
    DEFINITION: "Cart",
    TUID: "[\"ann\"]",
    TEXT: "ann",
    TAG: "Add",
    MESSAGE_ID: messageId!,
    DEAD_LETTER_ID: (yield* Tenant.transact(Admin.deadLetters.list("Cart", ["ann"]))).items[0]!.id,
    TIMER_ID: "reminder",
    TYPE: "mail",
    JOB_ID: "welcome",
    SCHEDULE: "daily",
    ACTION_TYPE: job!.type.text,
    ACTION_ID: job!.id.text,
    PROJECTION: "search",
    INDEX: "count",
    VERSION: "1",
    WORKFLOW: "Refund",
    EXECUTION_ID: execution
  } as Record<string, string>
})

const cli = (filename: string, ...args: ReadonlyArray<string>) => {
  const tenant = args.join(" ") === "tenants list" || args[0] === "vacuum" ? [] : ["--tenant", "app"]
  return run([...args, "--store", `sqlite:${filename}`, ...tenant], { write: () => true })
}

it.live("the CLI shows the version of each process, and says when versions differ", () => {
  const filename = path.join(folder, "versions.db")
  return Effect.gen(function*() {
    const list = cli(filename, "processes", "list")
    assert.notInclude(yield* until(list, (text) => text.includes(`, effect-dgen ${VERSION}\n`)), "different versions")
    yield* registerProcess(1)
    const text = yield* list
    assert.match(text, /^other:1 .*, effect-dgen 0\.1$/m)
    assert.include(text, `different versions of effect-dgen: 0.1, ${VERSION}.`)
  }).pipe(application(filename))
})

it.live("the CLI shows a tenant's problems, processes and durable actions, and finds a server", () => {
  const filename = path.join(folder, "live.db")
  return Effect.gen(function*() {
    const { ACTION_ID, ACTION_TYPE } = yield* causeProblems
    const problems = yield* cli(filename, "tenants", "problems")
    assert.match(problems, /^Cart \["ann"\]\n {2}crashing for \w+: The message "Crash" .*\n {4}.*out of ink\n/)
    assert.match(problems, /blockedActions .*"Send" has failed.*\n.*no route.*\n {4}Job: '\["effect-dgen\/durable"/)
    assert.match(problems, /jobs of type "mail"\n {2}deadJobs .*\n.*mailbox full/)
    const lines = (yield* cli(filename, "tenants", "problems", "--json")).trim().split("\n").map((line) =>
      JSON.parse(line)
    )
    assert.deepStrictEqual(lines.at(-1), { problems: 5, isTruncated: false })
    assert.include(yield* cli(filename, "tenants", "stats"), "The tenant has 5 problems")
    assert.match(yield* cli(filename, "servers", "get", "Cart", "ann"), /stuck +crashing, blockedActions, deadLetters/)
    assert.match(yield* cli(filename, "processes", "list"), new RegExp(`:${process.pid} +alive.*\n +hosts +Cart\n`))
    assert.match(
      yield* cli(filename, "servers", "durable-actions", "Cart", "ann"),
      /\["ann"\] +Send +pending +1 .*no route/
    )
    assert.match(yield* cli(filename, "jobs", "list", ACTION_TYPE!), /Cart \["ann"\] +pending/)
    assert.match(yield* cli(filename, "jobs", "get", ACTION_TYPE!, ACTION_ID!), /action +Send of Cart \["ann"\]/)
    assert.match(yield* cli(filename, "jobs", "list", "mail", "--state", "dead"), /mailbox full/)
    assert.strictEqual(yield* cli(filename, "tenants", "search", "an"), "Cart [\"ann\"]\n")
    assert.strictEqual(exitCodeFor(yield* Effect.flip(cli(filename, "tenants", "search", "zoe"))), 3)
  }).pipe(application(filename))
})

it.live("jobs requeue gives a delayed action one attempt now", () => {
  const filename = path.join(folder, "retry.db")
  return Effect.gen(function*() {
    const { ACTION_ID, ACTION_TYPE } = yield* causeProblems
    const actions = cli(filename, "servers", "durable-actions", "Cart", "ann")
    yield* cli(filename, "jobs", "requeue", ACTION_TYPE!, ACTION_ID!, "--state", "pending")
    // Without the requeue, the second attempt would be an hour away.
    yield* until(actions, (text) => /Send +pending +2 /.test(text))
  }).pipe(application(filename))
})

/** Returns the distinct commands in the guide's code spans. Code that begins with another word is not a command. */
const findCommands = (names: ReadonlyArray<string>): ReadonlyArray<ReadonlyArray<string>> => {
  const spans = Array.from(guide.replace(/^```.*$/gm, "").matchAll(/`([^`]+)`/g), ([, text]) => text!)
  return [...new Set(spans)]
    .map((text) => text.match(/'[^']*'|"[^"]*"|\S+/g)!.map((word) => word.replace(/^(['"])(.*)\1$/, "$2")))
    .filter(([name]) => names.includes(name!))
    // A sentence can also name a command without its arguments.
    .filter((words) => !/^(workflows [\w-]+( --force)?|deploy check)$/.test(words.join(" ")))
    // These refuse this store's execution. test/docs/settleByHand.slow.test.ts runs them.
    .filter(([, command]) => command !== "give-up" && command !== "terminate")
}

it.live("every command in the troubleshooting guide succeeds", () =>
  Effect.gen(function*() {
    const original = path.join(folder, "original")
    fs.mkdirSync(original)
    const values = yield* causeProblems.pipe(application(path.join(original, "app.db")))
    // In the guide, `init` is the function of a behaviour.
    const commands = findCommands((yield* subcommandsOf()).filter((name) => name !== "init"))
    assert.isAbove(commands.length, 40)
    const failures: Array<string> = []
    for (const [index, words] of commands.entries()) {
      // Each command gets its own copy, because many repair what later ones need.
      const copy = path.join(folder, String(index))
      fs.cpSync(original, copy, { recursive: true })
      const args = words.map((word) => word.replace(/\b[A-Z_]{3,}\b/g, (name) => values[name] ?? name))
      const filename = path.join(copy, "app.db")
      // The guide removes a finished execution, and this one is stopped.
      if (words.join(" ").startsWith("workflows remove")) args.push("--force")
      yield* cli(filename, ...args).pipe(
        Effect.catchTag("NotConfirmed", () => cli(filename, ...args, "--yes")),
        Effect.catch((error) => Effect.sync(() => failures.push(`${words.join(" ")}: ${error.message}`)))
      )
    }
    assert.deepStrictEqual(failures, [])
  }))
