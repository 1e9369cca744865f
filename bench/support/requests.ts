/** Counts what a measured process asks of its store, so that wasted work shows. */
import { Effect, Layer } from "effect"
import { Backend, Tenant } from "effect-dgen"
import { backendOf } from "./library.ts"

let requests = { attempts: 0, reads: 0, rows: 0, writes: 0 }

const countRequests = (driver: Backend.DriverTransaction): Backend.DriverTransaction => {
  requests.attempts++
  return {
    get readVersion() {
      return driver.readVersion
    },
    speculativeReads: driver.speculativeReads,
    markUrgent: () => driver.markUrgent?.(),
    close: () => driver.close(),
    get: (key) => {
      requests.reads++
      requests.rows++
      return driver.get(key)
    },
    getRange: (begin, end, options) => {
      requests.reads++
      return Effect.mapEager(driver.getRange(begin, end, options), (rows) => {
        requests.rows += rows.length
        return rows
      })
    },
    commit: (request, onPreCommit) => {
      requests.writes += request.mutations.length
      return driver.commit(request, onPreCommit)
    }
  }
}

const counting = Layer.effect(
  Backend.Backend,
  Backend.Backend.useSync((backend) => ({ ...backend, begin: Effect.mapEager(backend.begin, countRequests) }))
)

/** A tenant whose requests are counted. */
export const countedTenant = (url: string) =>
  Tenant.layer(["bench"]).pipe(Layer.provide(counting), Layer.provide(backendOf(url)))

/** Returns the counts since the last call. */
export const takeRequests = () => {
  const taken = requests
  requests = { attempts: 0, reads: 0, rows: 0, writes: 0 }
  return taken
}
