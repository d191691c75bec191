# A runtime for Kubeflow Trainer, in place of torch-distributed. Name your image and a ReadWriteMany volume claim.
# See docs/reference/kubernetes.md.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: zrun
  labels:
    trainer.kubeflow.org/framework: torch
spec:
  mlPolicy:
    numNodes: 1
    torch: {}
  template:
    spec:
      failurePolicy: {maxRestarts: 0}
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels:
                trainer.kubeflow.org/trainjob-ancestor-step: trainer
            spec:
              completionMode: Indexed
              backoffLimitPerIndex: 6
              maxFailedIndexes: 0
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
                      env:
                        # The seconds for which the pods wait for one that has no node yet. Then the TrainJob fails.
                        - {name: PET_RDZV_CONF, value: timeout=86400}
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
