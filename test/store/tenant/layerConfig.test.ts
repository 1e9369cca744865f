/** Tests the backends' `layerConfig` in the cases that need no database server. */
import { assert, describe, it } from "@effect/vitest"
import { Config, ConfigProvider, Effect, Layer } from "effect"
import {
  type BackendError,
  FoundationDbBackend,
  PostgresBackend,
  SqliteBackend,
  Tenant,
  Transaction
} from "effect-dgen"
import * as path from "node:path"
import { inspect } from "node:util"
import { temporaryFolder } from "../../support/temporary.ts"

const folder = temporaryFolder()

const withEnv = (env: Record<string, string>) => Effect.provide(ConfigProvider.layer(ConfigProvider.fromEnv({ env })))

const buildError = <A, E>(layer: Layer.Layer<A, E>, env: Record<string, string>) =>
  Effect.flip(Effect.scoped(Layer.build(layer))).pipe(withEnv(env))

const invalidArgumentMessage = (error: BackendError.BackendError | Config.ConfigError): string => {
  assert(error._tag === "BackendError" && error.reason._tag === "InvalidArgument", String(error))
  return error.reason.message
}

const sqlite = SqliteBackend.layerConfig({ filename: Config.String("DATABASE_FILE") })
const postgres = PostgresBackend.layerConfig({ url: Config.Redacted("DATABASE_URL") })
const foundationDb = FoundationDbBackend.layerConfig(Config.all({ clusterFile: Config.String("CLUSTER_FILE") }))

describe("layerConfig", () => {
  it.live("SqliteBackend.layerConfig opens the configured file", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "app.db")
      yield* Tenant.transact(Transaction.set(["k"], Uint8Array.of(1))).pipe(
        Effect.provide(Tenant.layer(["config"]).pipe(Layer.provide(sqlite))),
        withEnv({ DATABASE_FILE: filename })
      )
      const value = yield* Tenant.transact(Transaction.get(["k"])).pipe(
        Effect.provide(Tenant.layer(["config"]).pipe(Layer.provide(SqliteBackend.layer({ filename }))))
      )
      assert.deepStrictEqual(value, Uint8Array.of(1))
    }))

  it.live("layerConfig fails with a ConfigError that names the missing variable", () =>
    Effect.gen(function*() {
      const layers = { DATABASE_FILE: sqlite, DATABASE_URL: postgres, CLUSTER_FILE: foundationDb }
      for (const [variable, layer] of Object.entries(layers)) {
        const error = yield* buildError(layer, {})
        assert.strictEqual(error._tag, "ConfigError")
        assert.include(error.message, variable)
      }
    }))

  it.live("PostgresBackend.layerConfig rejects an invalid redacted URL without showing it", () =>
    Effect.gen(function*() {
      const error = yield* buildError(postgres, { DATABASE_URL: "mysql://app:hunter2@localhost/app" })
      assert.include(invalidArgumentMessage(error), "url")
      assert.notInclude(inspect(error, { depth: null }), "hunter2")
    }))

  it.live("FoundationDbBackend.layerConfig validates the configured cluster file", () =>
    Effect.gen(function*() {
      const error = yield* buildError(foundationDb, { CLUSTER_FILE: "/missing/fdb.cluster" })
      assert.include(invalidArgumentMessage(error), path.resolve("/missing/fdb.cluster"))
    }))
})
