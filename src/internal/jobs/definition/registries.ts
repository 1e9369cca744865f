/** What the layers of a job type register in a dry run. */
import { Registry } from "../../base/runtime/dryRun.ts"
import type { JobTypeModel } from "./model.ts"

/** Workers and other code that claims jobs, by job type. */
export const RegisteredWorkers = new Registry<JobTypeModel>("job type")

/** The names of schedules, by job type. */
export const RegisteredSchedules = new Registry<string>("schedule of")
