# A Job of one pod, with zrun in place of torchrun. Name your image, command, GPUs and volume claim.
# See docs/reference/kubernetes.md.
apiVersion: batch/v1
kind: Job
metadata:
  name: llama
spec:
  backoffLimit: 6
  # The first matching rule applies. With this policy, a pod is also replaced only once it has ended.
  podFailurePolicy:
    rules:
      - action: Ignore    # a drain, an eviction or a preemption
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
      - action: Ignore    # zrun has saved at SIGTERM
        onExitCodes: {containerName: node, operator: In, values: [105]}
      # Unless the container was killed or has lost the first pod, the job has failed or was stopped.
      - action: FailJob
        onExitCodes: {containerName: node, operator: NotIn, values: [3, 137, 143]}
  template:
    spec:
      restartPolicy: Never    # OnFailure would start a failed or stopped job again
      terminationGracePeriodSeconds: 630
      securityContext:
        runAsNonRoot: true    # for an image that runs as root, add runAsUser: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: zrun:latest
          imagePullPolicy: IfNotPresent
          command: [zrun, --set, checkpoint.dir=/checkpoints/llama, train.py]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: checkpoints, mountPath: /checkpoints}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: checkpoints
          persistentVolumeClaim: {claimName: checkpoints}
        - name: shm
          emptyDir: {medium: Memory}
