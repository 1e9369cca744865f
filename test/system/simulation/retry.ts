/**
 * Retry policy for backend errors in simulated programs. Without the delay, simulated time would not advance during an
 * outage.
 */
import { Schedule } from "effect"
import { BackendError } from "effect-dgen"

export const retryOnBackendError = {
  while: (error: unknown): boolean => BackendError.isBackendError(error),
  schedule: Schedule.spaced("200 millis")
}
