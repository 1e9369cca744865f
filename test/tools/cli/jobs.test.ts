/** The CLI selects one customer's jobs, and says when the tenant's pause keeps them from running. */
import { assert, it } from "@effect/vitest"
import { Clock, Duration, Effect, Layer, Logger, Schema } from "effect"
import { DgenServer, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { setClock } from "../../support/setClock.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { Deliveries, failDeliveries } from "../dashboard/ticket.ts"
import { run } from "./run.ts"

it.live("the CLI finds, requeues and removes only the jobs with a prefix, and shows the tenant's pause", () => {
  const filename = path.join(temporaryFolder(), "jobs.db")
  const cli = (command: string) =>
    run([...command.split(" "), "--tenant", "app", "--store", `sqlite:${filename}`], { write: () => true })
  return Effect.gen(function*() {
    for (const customer of ["acme", "acme2", "7"]) yield* failDeliveries(customer, 2, 503)
    assert.include(yield* cli("tenants search acme"), `["acme","hook",1]`)
    const listed = yield* cli("jobs list deliveries --state dead --prefix acme")
    assert.match(listed, /\["acme","hook",1] +"acme" +dead .*Rejected.*503/)
    assert.notInclude(listed, "acme2")

    const remove = (flag: string) => cli(`jobs remove-all deliveries ${flag} --yes`)
    for (const flag of ["--prefix=", "--prefix ", "--prefix", "--prefix=[]", `--prefix=["acme"`, "--prefx=acme"]) {
      yield* Effect.flip(remove(flag))
    }
    assert.strictEqual(yield* remove("--prefix=8"), `Removed 0 jobs of type "deliveries" with the id prefix [8].\n`)
    assert.strictEqual(yield* remove(`--prefix="7"`), `Removed 2 jobs of type "deliveries" with the id prefix ["7"].\n`)
    yield* cli("jobs requeue-all deliveries --prefix acme")
    assert.deepInclude(yield* Tenant.transact(Deliveries.counts), { pending: 2, dead: 2 })
    assert.match(yield* cli("audit list"), /jobs.requeueAll .*prefix.*\["acme"]/)

    yield* cli("tenants pause")
    for (const command of ["jobs types", "tenants stats", "jobs keys deliveries"]) {
      assert.match(yield* cli(command), /DUE +DELAYED +RUNNING.*\n.* 2 +0 +0 .*(tenant paused|the tenant's pause)/)
    }
  }).pipe(Effect.provide([Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename })), Logger.layer([])]))
})

it.live("the CLI cancels a job, shows it as cancelled, and does not requeue it with the dead jobs", () => {
  const filename = path.join(temporaryFolder(), "cancels.db")
  const cli = (command: string) =>
    run([...command.split(" "), "--tenant", "app", "--store", `sqlite:${filename}`], { write: () => true })
  const Copies = Jobs.make("copies", { data: Schema.Null })
  return Effect.gen(function*() {
    yield* Tenant.transact(Effect.all([Copies.add("running", null), Copies.add("waiting", null)]))
    yield* Copies.accept()
    assert.include(yield* cli("jobs cancel copies running --yes"), "to stop")
    assert.strictEqual(
      yield* cli("jobs cancel copies waiting --yes"),
      `Cancelled the job "waiting" of type "copies".\n`
    )
    assert.match(yield* cli("jobs list copies"), /"running" +cancelling .*\n"waiting" +cancelled /)
    assert.notInclude(yield* cli("jobs list copies --without-cancelled"), "waiting")
    assert.match(yield* cli("jobs get copies waiting"), /state:? +cancelled/)
    assert.match(yield* cli("jobs types"), /DEAD +CANCELLED.*\n"copies" +0 +0 +1 +0 +0 +1 /)
    assert.include(yield* cli("jobs requeue-all copies"), `Requeued 0 jobs of type "copies". Skipped 1 cancelled job.`)
  }).pipe(Effect.provide([Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename })), Logger.layer([])]))
})

it.live("the CLI says how many jobs have been dead for over 30 days, and requeues them only with --force", () => {
  const filename = path.join(temporaryFolder(), "old.db")
  const notes: Array<string> = []
  const cli = (command: string) =>
    run([...command.split(" "), "--tenant", "app", "--store", `sqlite:${filename}`], {
      write: (text) => notes.push(text)
    })
  const inStore = Effect.provide(Layer.fresh(Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))))
  return Effect.gen(function*() {
    const { offsetClock, set } = yield* Clock.clockWith((clock) => Effect.succeed(setClock(clock)))
    set.aheadMillis = -Duration.toMillis("31 days")
    yield* Effect.provideService(inStore(failDeliveries("old", 2, 503)), Clock.Clock, offsetClock)
    yield* inStore(failDeliveries("new", 1, 503))
    assert.include(String(yield* Effect.flip(cli(`jobs requeue deliveries ["old","hook",1]`))), "--force")
    assert.include(
      yield* cli("jobs requeue-all deliveries"),
      `Requeued 1 job of type "deliveries". Skipped 2 jobs that have been dead`
    )
    assert.match(notes.join(), /This requeues 1 job\. .* It skips 2 jobs that have been dead for over 30 days/)
    assert.include(yield* cli(`jobs requeue deliveries ["old","hook",1] --force`), "Requeued the job")
    assert.strictEqual(yield* cli("jobs requeue-all deliveries --force"), `Requeued 1 job of type "deliveries".\n`)
  }).pipe(Effect.provide(Logger.layer([])))
})

class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  state: Schema.Null,
  messages: { Place: DgenServer.call({ transactional: true }) },
  actions: { Mail: DgenServer.durable({}), Ship: DgenServer.durable({}) }
}) {}

const actions = (["Mail", "Mail", "Ship", "Mail"] as const).map((tag) => Order.action(tag, undefined))

const order = Order.behaviour({
  init: Effect.succeed(null),
  handlers: { Place: () => DgenServer.reply(undefined, null, actions) }
})

it.live("the CLI says what a job waits for, where a search continues, and what a removal has left", () => {
  const filename = path.join(temporaryFolder(), "waits.db")
  const notes: Array<string> = []
  const cli = (command: string) =>
    run([...command.split(" "), "--tenant", "app", "--store", `sqlite:${filename}`], {
      write: (text) => notes.push(text)
    })
  return Effect.gen(function*() {
    yield* failDeliveries("acme", 3, 503)
    yield* cli("tenants search acme --limit 2")
    assert.include(notes.join(""), `jobs list '"deliveries"' --prefix '["acme"]'`)

    yield* Tenant.transact(Deliveries.setLimits({ concurrencyKey: "acme", pausedUntil: "2100-01-01T00:00:00Z" }))
    const pause = "the end of the pause of its concurrency key (until 2100-01-01T00:00:00.000Z)"
    assert.include(yield* cli(`jobs requeue deliveries ["acme","hook",0]`), `It still waits for ${pause}.`)
    assert.include(yield* cli(`jobs get deliveries ["acme","hook",0]`), pause)
    assert.strictEqual(
      yield* cli("jobs remove-all deliveries --state running --yes"),
      `Removed 0 jobs of type "deliveries". The type still has 1 pending job and 0 running jobs.\n`
    )

    const requeueAll = (flags = "") => cli(`jobs requeue-all deliveries --yes${flags}`)
    assert.strictEqual(
      yield* requeueAll(),
      `Requeued 2 jobs of type "deliveries". At least one pending job still waits for ${pause}.\n`
    )
    assert.strictEqual(
      yield* requeueAll(" --prefix zeta"),
      `Requeued 0 jobs of type "deliveries" with the id prefix ["zeta"].\n`
    )
    for (const [group, name] of [["jobs", " deliveries"], ["tenants", ""]]) {
      yield* cli(`${group} pause${name}`)
      assert.match(yield* requeueAll(" --prefix acme"), name ? /the pause of its type/ : /the tenant's pause/)
      yield* cli(`${group} resume${name}`)
    }

    yield* Tenant.transact(order.callTx("Place", undefined, { tuid: ["ada"] }))
    const removeAll = (tag: string) => cli(`jobs remove-all ["effect-dgen/durable","Order","${tag}"] --yes`)
    assert.match(
      yield* removeAll("Mail"),
      /^Removed 3 jobs of type Order.Mail. Order still has 1 unfinished durable action,/
    )
    assert.strictEqual(yield* removeAll("Ship"), "Removed 1 job of type Order.Ship.\n")
  }).pipe(Effect.provide([Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename })), Logger.layer([])]))
})
