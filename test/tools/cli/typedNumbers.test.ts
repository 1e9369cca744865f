/** An operator types 42 for the id "42". No command may then succeed on nothing. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema } from "effect"
import { Admin, DgenServer, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "./run.ts"

class Profile extends DgenServer.Service<Profile>()("Profile", {
  hosted: true,
  state: Schema.Null,
  messages: { Note: DgenServer.cast() }
}) {}

const Mails = Jobs.make("mails", { data: Schema.Null })

const seed = Tenant.transact(Effect.all([
  Profile.castTx("Note", undefined, { tuid: ["42"] }),
  Profile.castTx("Note", undefined, { tuid: [7, "9"] }),
  Mails.add(["42", 1], null, { concurrencyKey: "42" }),
  Mails.add("5", null, { concurrencyKey: 5 }),
  Mails.add(5, null, { concurrencyKey: "5" }),
  Jobs.make("8", { data: Schema.Null }).add("a", null)
]))

it.live("a typed number that matches nothing is refused if its string matches, with the quoted form", () => {
  const filename = path.join(temporaryFolder(), "ids.db")
  const cli = (command: string) =>
    run([...command.split(" "), "--tenant", "app", "--store", `sqlite:${filename}`], { write: () => true })
  return Effect.gen(function*() {
    yield* seed
    for (
      const [command, meant] of [
        ["servers purge Profile --prefix 42 --yes", `["42"]`],
        ["servers purge Profile --prefix [7,9] --yes", `[7,"9"]`],
        ["servers list --prefix 42", `["42"]`],
        ["servers cast Profile 42 Note null --create", `["42"]`],
        ["servers kill Profile 42 --yes", `["42"]`],
        ["durable-actions requeue-all Profile --tuid 42", `["42"]`],
        ["jobs list mails --prefix 42", `["42"]`],
        ["jobs remove-all mails --prefix 42 --yes", `["42"]`],
        ["jobs requeue-all mails --prefix 42", `["42"]`],
        ["jobs cancel mails [42,1] --yes", `["42",1]`],
        ["jobs set-limits mails --concurrency-key 42 --paused-until 2099-01-01", `"42"`],
        ["jobs get-limits mails --concurrency-key 42", `"42"`],
        ["jobs keys mails --concurrency-key 42", `"42"`],
        ["jobs pause 8", `"8"`],
        ["tenants activity --job-type 8", `"8"`]
      ] as const
    ) {
      const error = yield* Effect.flip(cli(command))
      assert.include(String(error), `write ${meant}, or in a shell '${meant}'`, command)
    }
    assert.isUndefined((yield* Tenant.transact(Mails.getLimits(42))).pausedUntil)

    // A number that matches is meant as one, and a repeated command does not move on to the string.
    assert.include(yield* cli("jobs remove mails 5 --yes"), "Removed the job 5 ")
    yield* Effect.flip(cli("jobs remove mails 5 --yes"))
    assert.notInclude(yield* cli("jobs set-limits mails --concurrency-key 5 --max-running 1"), "taken for a number")
    assert.include(yield* cli("jobs set-limits mails --concurrency-key 6 --max-running 1"), "6 was taken for a number")
    assert.include(yield* cli("servers purge Profile --prefix 43 --yes"), "Purged 0 servers")

    assert.strictEqual(yield* Admin.jobs.removeAll("mails", { prefix: [42] }), 0, "a program's value is not guessed")
    assert.include(yield* cli(`servers purge Profile --prefix "42" --yes`), "Purged 1 server")
  }).pipe(Effect.provide([Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename })), Logger.layer([])]))
})
