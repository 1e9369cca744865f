/**
 * `Deployment.check` builds the application's layers without starting them. Workers and schedules then register here,
 * so that the check can compare the stored jobs and schedules with the code that would run them.
 */
import { Registry } from "../../base/runtime/dryRun.ts"
import type { JobTypeModel } from "./model.ts"

/** Workers and other code that claims jobs, by job type. */
export const RegisteredWorkers = new Registry<JobTypeModel>("job type")

/** The names of schedules, by job type. */
export const RegisteredSchedules = new Registry<string>("schedule of")
