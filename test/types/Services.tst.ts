/** The public types of the `Tenant` and `Transaction` services and of the backend layers. */
import { Config, type Effect, type Layer } from "effect"
import {
  type Backend,
  type BackendError,
  FoundationDbBackend,
  PostgresBackend,
  SqliteBackend,
  Tenant,
  Transaction
} from "effect-dgen"
import { describe, expect, it } from "tstyche"

describe("Tenant", () => {
  it("the Tenant service exposes only its path", () => {
    expect<keyof typeof Tenant.Tenant.Service>().type.toBe<"~effect-dgen/Tenant" | "path">()
    expect(Tenant.Tenant.useSync(({ path }) => path))
      .type.toBe<Effect.Effect<ReadonlyArray<string>, never, Tenant.Tenant>>()
  })

  it("the Tenant service cannot be implemented by hand", () => {
    expect(Tenant.Tenant.of).type.not.toBeCallableWith({ path: ["app"] })
  })
})

describe("Transaction", () => {
  it("the Transaction service exposes no members", () => {
    expect<keyof typeof Transaction.Transaction.Service>().type.toBe<"~effect-dgen/Transaction">()
  })

  it("the Transaction service cannot be implemented by hand", () => {
    expect(Transaction.Transaction.of).type.not.toBeCallableWith({})
  })
})

describe("layerConfig", () => {
  type ConfiguredBackend = Layer.Layer<Backend.Backend, Config.ConfigError | BackendError.BackendError>

  it("layerConfig adds ConfigError to the errors of the layer", () => {
    expect(SqliteBackend.layerConfig({ filename: Config.String("FILE") })).type.toBe<ConfiguredBackend>()
    expect(PostgresBackend.layerConfig({ url: Config.Redacted("URL"), maxConnections: Config.Int("POOL") }))
      .type.toBe<ConfiguredBackend>()
    expect(FoundationDbBackend.layerConfig({ connectTimeout: Config.Duration("TIMEOUT") }))
      .type.toBe<ConfiguredBackend>()
  })

  it("layerConfig rejects a plain value and a Config of the wrong type", () => {
    expect(SqliteBackend.layerConfig).type.not.toBeCallableWith({ filename: "app.db" })
    expect(PostgresBackend.layerConfig).type.not.toBeCallableWith({ port: Config.String("PORT") })
  })
})
