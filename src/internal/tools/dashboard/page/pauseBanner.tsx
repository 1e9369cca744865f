// The banner that every page shows while the tenant is paused. It explains why no work starts, and offers to resume it.
import type { PauseStatus } from "../queries/overview.ts"
import { usePolled } from "./api.ts"
import { MutationButton } from "./mutationButton.tsx"

export const PauseBanner = () =>
  usePolled<PauseStatus>("pause").data?.isPaused === true
    ? (
      <p class="problem" role="alert">
        <strong>This tenant is paused.</strong> No handler, timer, job, activity or projection starts.{" "}
        <MutationButton
          tone="primary"
          verb="Resume"
          object="the tenant"
          question="Resume this tenant?"
          body={{ operation: "tenants.resume" }}
        >
          All processes will start the work that has become due, including its side effects.
        </MutationButton>
      </p>
    )
    : null
