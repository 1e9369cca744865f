/** Tests how much of the disk data of an ordinary size takes. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Layer, Schema } from "effect"
import { Jobs, SqliteBackend, Tenant } from "effect-dgen"
import { createHash } from "node:crypto"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { temporaryFolder } from "../../support/temporary.ts"

const Mails = Jobs.make("mails", { data: Schema.String })

const JOBS = 1_000

it.live("a job with 600 bytes of data takes less than one page of 2,048 bytes, including its index entries", () =>
  Effect.gen(function*() {
    const filename = path.join(temporaryFolder(), "app.db")
    const jobs = Array.makeBy(
      JOBS,
      (n) => ({ id: createHash("md5").update(`${n}`).digest("hex"), data: "x".repeat(600) })
    )
    yield* Effect.provide(
      Tenant.transact(Mails.addAll(jobs)),
      Layer.provide(Tenant.layer(["shop"]), SqliteBackend.layer({ filename }))
    )
    const database = new DatabaseSync(filename)
    const { bytes } = database.prepare("SELECT sum(pgsize) AS bytes FROM dbstat WHERE name GLOB '*kv*'").get()!
    database.close()
    assert.isBelow(Number(bytes) / JOBS, 2_048)
    assert.isAbove(Number(bytes) / JOBS, 600)
  }))
