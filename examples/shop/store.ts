/**
 * Configuration shared by all processes of the shop.
 *
 * - `SHOP_STORE` selects the store: `postgres://USER:PASSWORD@HOST/DATABASE` or `foundationdb:CLUSTERFILE`. The default
 *   is a SQLite file in the shop's folder.
 * - `SHOP_FOLDER` is the shop's folder, where the fake external services write their files.
 */
import { Layer } from "effect"
import { FoundationDbBackend, PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"
import { join } from "node:path"

const FOUNDATIONDB = "foundationdb:"

export const folder = process.env["SHOP_FOLDER"] ?? ".data"

export const tenantPath = ["demo", "shop"]

export const backendLayer = (folder: string) => {
  const store = process.env["SHOP_STORE"] ?? ""
  if (/^postgres(ql)?:/.test(store)) return PostgresBackend.layer({ url: store })
  return store.startsWith(FOUNDATIONDB)
    ? FoundationDbBackend.layer({ clusterFile: store.slice(FOUNDATIONDB.length) })
    : SqliteBackend.layer({ filename: join(folder, "shop.db") })
}

export const tenantLayer = (folder: string) => Tenant.layer(tenantPath).pipe(Layer.provide(backendLayer(folder)))
