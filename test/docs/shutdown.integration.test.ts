/** Sends SIGTERM to the starter, which docs/operations/deploying.md shows, while everything in it is busy. */
import { Effect, Layer, Schema } from "effect"
import { Admin, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import { spawn } from "node:child_process"
import { once } from "node:events"
import * as path from "node:path"
import { assert, expect, it, onTestFinished } from "vitest"
import { freePort } from "../support/freePort.ts"
import { skipUnless } from "../support/skipUnless.ts"
import { write } from "./programs.ts"
import { env, openProject } from "./readingPath.ts"

/** The slow work. The invitation's job calls its server only once the shutdown has begun. */
const SLOW = `
  import { Console, Effect, Schema } from "effect"
  import { Jobs } from "effect-dgen"
  import { HttpRouter, HttpServerResponse } from "effect/http"
  import { Activity, Workflow } from "effect/workflow"
  import { Account } from "./account.ts"
  export const hang = (name: string) => Effect.andThen(Console.log(name + " started"), Effect.never)
  export const Slow = Workflow.make("Slow", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => String(id) })
  export const SlowWorker = Slow.toLayer(() => Activity.make({ name: "slow", execute: hang("activity") }))
  export const Tasks = Jobs.make("tasks", { data: Schema.Null })
  export const TaskWorker = Tasks.layerWorker(() => hang("task"), { concurrency: 2 })
  const Invitations = Jobs.make("invitations", { data: Schema.String })
  export const InvitationWorker = Invitations.layerWorker(Effect.fnUntraced(function*(job, { stopping }) {
    yield* Effect.all([Console.log("invitation started"), stopping, Console.log("stopping"), Effect.sleep("1 second")])
    const account = yield* Account.client({ tuid: [job.data] })
    yield* account.call("Deposit", { amount: 1 }, { idempotencyKey: job.idempotencyKey })
  }))
  export const SlowRoute = HttpRouter.add("GET", "/slow", Effect.as(Slow.execute({ id: 1 }), HttpServerResponse.empty()))`

/** By file, the texts that are replaced. The layers of `main.ts` stay as they are. */
const EDITS: Record<string, ReadonlyArray<readonly [string | RegExp, string]>> = {
  "src/account.ts": [
    ["maxQueueLength:", "actions: { Notify: DgenServer.durable({ payload: Schema.Null }) }, $&"],
    ["{ ...state, balance }", `$&, [Account.action("Notify", null)]`]
  ],
  "src/app.ts": [
    [/^/, `import { DgenWorkflow } from "effect-dgen"\nimport * as Slow from "./slow.ts"\n`],
    ["{ AccountHost }", "{ Account, AccountHost }"],
    [
      "mergeAll(AccountHost",
      `$&.pipe(Layer.provide(Account.layerActions({ Notify: () => Slow.hang("action") }))), DgenWorkflow.layer()`
    ],
    ["Workers = Layer.mergeAll(", "$& Slow.SlowWorker, Slow.TaskWorker, Slow.InvitationWorker,"]
  ],
  "src/main.ts": [
    [/^/, `import { SlowRoute } from "./slow.ts"\n`],
    ["merge(ApiRoutes", "mergeAll(SlowRoute, ApiRoutes"]
  ]
}

const Invitations = Jobs.make("invitations", { data: Schema.String })
const Tasks = Jobs.make("tasks", { data: Schema.Null })
const PATIENTLY = { timeout: 60_000 }

it(
  "at SIGTERM, the deployment guide's workers stop claiming, its host outlasts them, and it exits within 25 seconds",
  { timeout: 180_000 },
  async () => {
    skipUnless("signals")
    const { cwd, edit } = openProject("docs/operations/deploying.md")
    write(path.join(cwd, "src/slow.ts"), SLOW)
    for (const [name, edits] of Object.entries(EDITS)) edit(name, ...edits)
    const Store = Layer.provide(
      Tenant.layer(["app"]),
      SqliteBackend.layer({ filename: path.join(cwd, "app.db") })
    )
    const inStore = <A, E>(effect: Effect.Effect<A, E, Tenant.Tenant>) =>
      Effect.runPromise(Effect.provide(effect, Store))
    await inStore(
      Tenant.transact(Effect.all([Invitations.add(1, "ada"), Tasks.add(1, null)]))
    )

    const PORT = String(await freePort())
    const child = spawn(process.execPath, ["src/main.ts"], {
      cwd,
      env: { ...env, DATABASE_URL: "sqlite:app.db", PORT },
      stdio: ["ignore", "pipe", "inherit"]
    })
    onTestFinished(() => void child.kill("SIGKILL"))
    let output = ""
    child.stdout.on("data", (data) => output += data)
    const started = () => (output.match(/^\w+(?= started$)/gm) ?? []).toSorted()
    await expect.poll(async () => (await fetch(`http://127.0.0.1:${PORT}/ready`)).status, PATIENTLY).toBe(200)
    const response = fetch(`http://127.0.0.1:${PORT}/slow`)
    await expect.poll(started, PATIENTLY).toEqual(["activity", "invitation", "task"])

    const exit = once(child, "exit")
    const signalMillis = performance.now()
    child.kill("SIGTERM")
    await expect.poll(() => output, PATIENTLY).toContain("stopping")
    await inStore(Tenant.transact(Tasks.add(2, null)))
    assert.strictEqual((await response).status, 503)
    assert.strictEqual((await exit)[0], 130)
    // The limit is the page's promise. Both phases wait for timers, which leaves a slow machine about four seconds.
    assert.isBelow(performance.now() - signalMillis, 25_000)

    assert.deepStrictEqual(started(), ["action", "activity", "invitation", "task"])
    const [invitations, tasks, actions, executions] = await inStore(Tenant.transact(Effect.all([
      Invitations.list(),
      Tasks.list(),
      Admin.durableActions.counts("Account"),
      Admin.workflows.list()
    ])))
    expect(invitations.items).toMatchObject([{ state: "finished", attempts: 1 }])
    expect(tasks.items).toMatchObject([{ state: "pending", attempts: 0 }, { state: "pending", attempts: 0 }])
    expect(actions).toMatchObject({ pending: 1, running: 0 })
    expect(executions.items).toMatchObject([{ status: "running", isInterrupting: false }])
  }
)
