/*
 * The ready marker of one hosted server, and its notifications (decision 25). Host 0 has just joined host 1, and neither has
 * seen the other yet. Either can win the placement, and host 0 may close at any time. A client in the process of
 * host 0 sends one message. A guest in a third process makes one call, whose handler casts to its own server.
 *
 * Each behaviour has up to FAULTS of these faults: host 0 crashes or is wrongly taken over, a watch is lost, unread entries of
 * the log are trimmed, a run queue is full, or the client gives up a commit, which arrives at any later time or never.
 *
 * Safety: a queued message has a ready marker, no update is lost or repeated, and a guest overtakes no message. A message waits for
 * a poll only after a lost watch, or if host 0 crashes before host 1 has seen it or before its commit has arrived.
 *
 * Not modelled: alarms, locks, delegation, failing handlers, the time for which a busy server keeps its marker, the reconciler,
 * a store that is unavailable or goes back in time, and a process that exits before its last hand-over. A scan is one step.
 *
 * WITHOUT_MARKER_CONFLICT violates assertion: a turn clears the marker of a message that it has not seen.
 * WITHOUT_HEADER_CONFLICT violates assertion: two hosts, or a host and a guest, change the same state.
 * WITHOUT_QUEUE_CHECK violates assertion: a guest's call overtakes a queued message.
 * WITHOUT_WAS_NOTIFIED violates assertion: a notification that arrives during a turn is forgotten.
 * WITHOUT_EMPTY_ENTRY violates assertion: a host does not notice that it has missed entries of the log.
 * WITHOUT_PLACEMENT_SCAN violates assertion: a host does not look for the work of a server that it gains.
 * WITHOUT_MOVED_HAND_OVER violates assertion: a queued server moves to a host that was not notified.
 * WITHOUT_CLOSE_HAND_OVER violates assertion: a host closes with work of which only it was notified.
 * WITHOUT_LATE_HAND_OVER violates assertion: a local commit ends after its host has stopped.
 * WITHOUT_REFUSED_HAND_OVER violates assertion: a server that did not fit in the run queue moves before the scan.
 * WITHOUT_UNKNOWN_DELIVERY violates assertion: a local commit with an unknown result notifies no host.
 * WITHOUT_LATE_COMMIT_BLOCK violates assertion: that commit arrives after the turn that its notification has caused.
 * WITHOUT_MARKER_RESET violates assertion: a server returns to a host that takes its marker for an old one.
 * WITHOUT_PERIODIC_SCAN violates drains: the only host that was notified crashes unnoticed.
 */
#ifndef FAULTS
#define FAULTS 1
#endif

/* A ready marker's value is its sender's id. The unread part of the log is reduced to its latest id and a bit for an empty entry. */
#define CLIENT 1
#define GUEST 2
#define EMPTY_ENTRY 4

mtype = { OPEN, CLOSED, CRASHED, IDLE, QUEUED, RUNNING }

/* The store. `state` counts the handled messages. */
byte state, queued, marker
bool hasLateCommit, hasRow[2] = true

typedef Host {
  mtype life = OPEN, status = IDLE
  byte unread, seenMarker
  bool seesPeer, wasNotified, needsScan, needsHandOver, hasRefusedLocal, isWatchLost, isMarkerUnchanged
}
Host hosts[2]
byte winner, sent, faults
bool mayNeedPoll

#define h hosts[me]
#define FAULT faults < FAULTS -> faults++

/* `server/hosting/placement.ts` (place) */
#define IS_PREFERRED (h.life == OPEN && (!h.seesPeer || winner == me))

#ifdef WITHOUT_HEADER_CONFLICT
#define IS_HEADER_UNCHANGED true
#else
#define IS_HEADER_UNCHANGED (state == seenState)
#endif

inline setMarker(value) {
  marker = value
#ifndef WITHOUT_MARKER_CONFLICT
  hosts[0].isMarkerUnchanged = false; hosts[1].isMarkerUnchanged = false
#endif
}

/* `queue/readyIndex.ts` (markReady) */
inline enqueue(value) { queued++; setMarker(value) }

inline handle() { assert(state == seenState); state++ }

/* `queue/notificationLog.ts` (append, incrementWatchKey) */
#define APPENDED(i, entry) (entry == EMPTY_ENTRY -> hosts[i].unread : hosts[i].unread & EMPTY_ENTRY) | entry
inline append(entry) { hosts[0].unread = (hosts[0].life == OPEN -> APPENDED(0, entry) : 0); hosts[1].unread = APPENDED(1, entry) }

/* The start of a transaction: `store/transaction/retries/commitMarkers.ts` (withCommitMarker, #deleteInDoubt). */
#ifdef WITHOUT_LATE_COMMIT_BLOCK
#define BEGIN skip
#else
#define BEGIN hasLateCommit = hasLateCommit && me != 0
#endif

/* `server/hosting/host.ts` (#offer, #notify) */
inline offer(value) {
#ifndef WITHOUT_WAS_NOTIFIED
  h.wasNotified = h.wasNotified || h.status == RUNNING && h.seenMarker != value
#endif
  h.status = (h.status == IDLE && h.seenMarker != value -> QUEUED : h.status); h.seenMarker = value
}

/* `server/hosting/readyWatcher.ts` (notify). A full run queue refuses only a server without an activation. */
inline notify(value, isLocalCommit) {
  if
  :: offer(value)
  :: h.status == IDLE && FAULT; h.seenMarker = 0; h.needsScan = h.needsScan || IS_PREFERRED
#ifndef WITHOUT_REFUSED_HAND_OVER
    h.needsHandOver = h.needsHandOver || !IS_PREFERRED; h.hasRefusedLocal = h.hasRefusedLocal || isLocalCommit && IS_PREFERRED
#endif
  fi
}

inline handOverRefused() { h.needsHandOver = h.needsHandOver || h.hasRefusedLocal; h.hasRefusedLocal = false }

/* `queue/notificationLog.ts` (send) chooses between the local host and the log before the commit. */
proctype client(byte me) {
  atomic { if :: IS_PREFERRED :: else -> enqueue(CLIENT); append(CLIENT); goto done fi }
  atomic {
    mayNeedPoll = mayNeedPoll || h.life == CRASHED
    if
    :: enqueue(CLIENT)
    :: FAULT; hasLateCommit = true /* `store/transaction/attempt/attemptHooks.ts` (onUnknownResult) */
#ifdef WITHOUT_UNKNOWN_DELIVERY
      goto done
#endif
    fi
  }
  atomic {
    if /* `server/hosting/host.ts` (wake), `server/hosting/readyWatcher.ts` (handOver, #forkHandOver) */
    :: h.life == OPEN -> notify(CLIENT, true)
#ifndef WITHOUT_LATE_HAND_OVER
    :: h.life == CLOSED -> h.needsHandOver = true
#endif
    :: else
    fi
done:
    sent++
  }
}

/* `server/core/direct/directReads.ts` (readServer). A guest makes one attempt, and otherwise enqueues its call. */
proctype guest() {
  byte seenState
  atomic {
#ifndef WITHOUT_QUEUE_CHECK
    if :: queued -> goto send :: else fi
#endif
    assert(!queued); seenState = state
  }
  atomic {
    if
    :: IS_HEADER_UNCHANGED -> handle() /* The handler's cast shares the commit. */
    :: skip /* The attempt conflicts, or its handler requests an ordinary action: `server/core/pipeline/hostLimits.ts` (checkHostLimit) */
    fi
send:
    enqueue(GUEST); append(GUEST); seenState = 0; sent++
  }
}

/* `server/hosting/readyWatcher.ts` (#followLog, #onEntries, #scan, setHosts), `server/hosting/membership.ts` (#reconcile, #setPeers) */
proctype watcher(byte me) {
end:
  do
  :: atomic {
      h.unread && !h.isWatchLost -> h.needsScan = h.needsScan || h.unread & EMPTY_ENTRY; h.unread = h.unread & ~EMPTY_ENTRY
      if :: h.unread && IS_PREFERRED -> notify(h.unread, false) :: else fi
      h.unread = 0
    }
  :: atomic { h.needsScan -> BEGIN; h.needsScan = false; if :: IS_PREFERRED && marker -> offer(marker) :: else fi }
  :: atomic { h.needsHandOver -> BEGIN; h.needsHandOver = false; append(EMPTY_ENTRY) }
  :: atomic {
      h.life == OPEN && (h.seesPeer != hasRow[1 - me] || !hasRow[me])
      hasRow[me] = true; h.seesPeer = hasRow[1 - me]; handOverRefused()
#ifndef WITHOUT_PLACEMENT_SCAN
      h.needsScan = true
#endif
    }
  od
}

/* A turn handles one message: `server/core/consumer/batch.ts` (runBatch), `server/core/instance/readyMarker.ts` (tryClearReadyMarker). */
proctype turns(byte me) {
  byte seenState
  bool hasMessage, clears
end:
  atomic {
    h.status == QUEUED
    if /* `server/hosting/host.ts` (#startTurns, #leaveToNewHost, #stopScheduling) */
    :: IS_PREFERRED -> BEGIN; h.status = RUNNING
    :: else -> h.status = IDLE
#ifndef WITHOUT_MOVED_HAND_OVER
      h.needsHandOver = true
#endif
#ifndef WITHOUT_MARKER_RESET
      h.seenMarker = 0
#endif
      goto end
    fi
    seenState = state; hasMessage = queued > 0; clears = queued <= 1; h.isMarkerUnchanged = clears
    if :: !hasMessage && !marker -> goto reply :: else fi
  }
commit:
  atomic {
    if
    :: IS_HEADER_UNCHANGED && (!clears || h.isMarkerUnchanged) ->
      if :: hasMessage -> handle(); queued-- :: else fi
      if :: clears -> setMarker(0) :: else fi
      assert(marker || !queued)
    :: else -> clears = false; h.isMarkerUnchanged = false /* A retry leaves the ready marker. */
      if :: h.life == OPEN && queued -> seenState = state; hasMessage = true; goto commit :: else fi
    fi
reply:
    seenState = 0; hasMessage = false; h.isMarkerUnchanged = false
    /* The delay of the reply matters only if the activation may become idle. */
    if :: !clears || h.wasNotified || h.life != OPEN -> goto reschedule :: else fi
  }
  atomic {
    skip
reschedule: /* `server/hosting/host.ts` (#reschedule) */
    h.status = (clears && !h.wasNotified || h.life != OPEN -> IDLE : QUEUED); h.wasNotified = false; clears = false; goto end
  }
}

/* Host 1 sees the deletion of the row at any later time. A commit that is in flight can still arrive. */
inline stop(next) {
  h.life = next; hasRow[0] = false; h.status = IDLE
  h.unread = 0; h.needsScan = false; h.seenMarker = 0; h.seesPeer = false; h.wasNotified = false
}

#define IS_IDLE(i) (hosts[i].status == IDLE && !hosts[i].needsScan && !hosts[i].needsHandOver)

/* The faults, the end of host 0, and then the polls. `timeout` holds when nothing else can happen. */
init {
  byte me = 0
  atomic {
    if :: winner = 1 :: winner = 0 fi
    run watcher(0); run watcher(1); run turns(0); run turns(1); run guest(); run client(0)
  }
  do
  :: atomic { hasLateCommit -> enqueue(CLIENT); hasLateCommit = false; mayNeedPoll = mayNeedPoll || h.life == CRASHED }
  :: atomic { hosts[1].unread && FAULT; hosts[1].isWatchLost = true; mayNeedPoll = true }
  :: atomic { /* `queue/notificationLog.ts` (trimLog) */
      hosts[1].unread && FAULT; hosts[1].unread = 0
#ifndef WITHOUT_EMPTY_ENTRY
      hosts[1].unread = EMPTY_ENTRY
#endif
    }
  :: atomic { h.life == OPEN && hosts[1].seesPeer && FAULT; hasRow[0] = false }
  :: atomic {
      h.life == OPEN && FAULT; stop(CRASHED); h.needsHandOver = false; h.hasRefusedLocal = false
      mayNeedPoll = mayNeedPoll || !hosts[1].seesPeer
    }
  :: atomic { /* `server/hosting/host.ts` (close) */
      h.life == OPEN -> handOverRefused()
#ifndef WITHOUT_CLOSE_HAND_OVER
      h.needsHandOver = h.needsHandOver || h.status != IDLE
#endif
      stop(CLOSED)
    }
  :: atomic { sent == 2 && IS_IDLE(0) && IS_IDLE(1) -> faults = FAULTS; hasLateCommit = false; break }
  od
end:
  atomic { /* `store/watches/watchLoop.ts` (#startTimer), `server/hosting/readyWatcher.ts` (scheduleScan) */
    timeout && marker -> assert(mayNeedPoll); hosts[1].isWatchLost = false
#ifndef WITHOUT_PERIODIC_SCAN
    hosts[0].needsScan = hosts[0].life == OPEN; hosts[1].needsScan = true
#endif
  }
  goto end
}

ltl drains { <> (sent == 2 && !hasLateCommit && queued == 0 && marker == 0) }
