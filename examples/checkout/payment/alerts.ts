/** Reports the cases that only a person can settle. */
import { Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"

/** Run a worker of this job type that tells a person, for example by mail. No number of crashes makes an alert dead. */
export const Alerts = Jobs.make("payment alerts", { data: Schema.String, maxLostRuns: Infinity })

/** A webhook can arrive twice and a job can fail often, so an `id` causes only one alert while its job is stored. */
export const alert = (id: string, text: string) => Tenant.transact(Alerts.add(id, text, { ifExists: "ignore" }))

/** With the default delays, a job reaches this attempt after it has failed for about an hour. */
export const ALERT_FROM_ATTEMPT = 20
